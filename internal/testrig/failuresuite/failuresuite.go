// Package failuresuite checks that no failure inside a handler is acknowledged or hidden, whatever the handler returns.
// It may import the library's public packages, testdb, testsql and GORM.
//
// The suite is a table: what goes wrong in the handler (faults.go), by what the handler then returns (reactions), by
// entry point. Each test package supplies its own entry points. One oracle judges every cell (oracle.go).
package failuresuite

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Payload is the body of every event. It must appear in no error and no log.
const Payload = `{"card":"` + secret + `"}`

const secret = "SECRET"

// EntryPoint delivers an event with Payload to handler. The event's key must end with id, and no other key may.
type EntryPoint func(t *testing.T, db *gorm.DB, id string, handler func(tx *gorm.DB) error) Outcome

// Outcome is what the caller of an entry point learns.
type Outcome struct {
	Decision idempotency.Decision

	// Err is the error that the application's code receives. It is nil if the entry point only responds.
	Err error

	// Text is that error's text, or the response.
	Text string

	// HidesRefusals reports that the entry point replaces any error that wraps ErrRefused, as the gRPC interceptor does.
	HidesRefusals bool
}

// Returned is the outcome of an entry point that returns an error. Applications also test it with errors.Is, so a skip
// counts even if Decide would see through it.
func Returned(err error) Outcome {
	outcome := Outcome{Decision: idempotency.Decide(err), Err: err, Text: fmt.Sprint(err)}
	if errors.Is(err, idempotency.ErrSkip) {
		outcome.Decision = idempotency.Ack
	}
	return outcome
}

var errOwn = errors.New("unknown customer")

// intent is what a handler asks for with its result.
type intent int

const (
	commit intent = iota
	skip
	deadLetter
	retry
)

// intentOf returns what a handler's result asks for.
func intentOf(err error) intent {
	switch decision := idempotency.Decide(err); {
	case err == nil:
		return commit
	case decision == idempotency.Ack:
		return skip
	case decision == idempotency.DeadLetter:
		return deadLetter
	}
	return retry
}

// reaction is what a handler returns after one of its steps has failed with seen.
type reaction struct {
	name   string
	result func(seen error) error
}

var reactions = []reaction{
	{"nil", func(error) error { return nil }},
	{"that error", func(seen error) error { return seen }},
	{"its own error", func(error) error { return errOwn }},
	{"ErrSkip", func(error) error { return idempotency.ErrSkip }},
	{"ErrSkip with that error", func(seen error) error { return fmt.Errorf("%w: %w", idempotency.ErrSkip, seen) }},
	{"Permanent", func(error) error { return idempotency.Permanent(errOwn) }},
	{"Permanent with that error", idempotency.Permanent},
}

// Run tests an entry point with every fault, on the database of the enclosing testdb.Each.
func Run(t *testing.T, enter EntryPoint) {
	t.Helper()
	run(t, enter, faults)
}

// RunSample is Run for the few faults that belong in the quick tests.
func RunSample(t *testing.T, enter EntryPoint) {
	t.Helper()
	run(t, enter, slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return !f.inSample }))
}

func run(t *testing.T, enter EntryPoint, faults []fault) {
	t.Helper()
	database := newDatabase(t)
	for _, fault := range faults {
		if !testdb.Of(t).Has(fault.needs...) {
			continue
		}
		for _, reaction := range reactions {
			t.Run(fault.name+"/returns "+reaction.name, func(t *testing.T) {
				c := database.newCell(t, fault, reaction)
				c.judge(enter(t, c.db, c.id, c.handle))
			})
		}
	}
}
