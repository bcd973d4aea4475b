//go:build exhaustive

package adoption

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// scenario is a task that two requests do concurrently. Each remedy must be right in every interleaving, and each twin
// must go wrong in at least one.
type scenario struct {
	name string
	seed []string
	// totals maps a query to its correct result.
	totals map[string]int64

	remedies, twins []program
}

// program is one way to do a scenario's task.
type program struct {
	name string
	code func(*request) error

	// deliver calls Idempotent. The default is a plain call.
	deliver   func(r *request, handler func(*gorm.DB) error) error
	isolation sql.IsolationLevel

	// beforehand runs unwrapped before the requests, and afterwards once both have ended.
	beforehand store
	afterwards store

	// pairings defaults to twoHandlers and handlerAndUnwrapped.
	pairings []pairing
	needs    []testdb.Capability

	// faults are the acceptable ways for a twin to go wrong.
	faults []fault
}

// pairing says which of the two requests are wrapped in Idempotent.
type pairing struct {
	name    string
	lineups [][2]bool
}

var (
	twoHandlers         = pairing{name: "two handlers", lineups: [][2]bool{{true, true}}}
	handlerAndUnwrapped = pairing{name: "handler and unwrapped", lineups: [][2]bool{{true, false}, {false, true}}}
	beforeAdoption      = pairing{name: "before adoption", lineups: [][2]bool{{false, false}}}
)

type fault string

const (
	noFault     fault = ""
	wrongTotals fault = "wrong totals without an error"
	conflict    fault = "a deadlock or another transient error"
	otherError  fault = "an error"
	hang        fault = "a hang"
)

// request is one of the two sides.
type request struct {
	*application

	number  int // 0 or 1
	wrapped bool
	eventID string
	options []idempotency.Option

	// ctx is the handler's context while a handler runs.
	ctx context.Context

	// The request pauses after its step number pauseAt, until resume is closed. Zero means never.
	pauseAt        int32
	steps          atomic.Int32
	paused, resume chan struct{}

	wanted atomic.Pointer[mutex]

	done chan struct{}
	err  error
}

type requestKey struct{}

// db returns the handle that the application's stores share, with the request's context.
func (r *request) db() *gorm.DB { return r.gormDB.WithContext(r.ctx) }

// step marks a place at which the other request can run: after a statement, a lock or an unlock, and before the commit.
func (r *request) step() {
	if r.steps.Add(1) == r.pauseAt {
		close(r.paused)
		<-r.resume
	}
}

// stepAfterStatements makes each statement a step of the request in its context.
func stepAfterStatements(db *gorm.DB) error {
	step := func(db *gorm.DB) {
		if r, ok := db.Statement.Context.Value(requestKey{}).(*request); ok {
			r.step()
		}
	}
	return errors.Join(
		db.Callback().Create().After("*").Register("step", step),
		db.Callback().Query().After("*").Register("step", step),
		db.Callback().Update().After("*").Register("step", step),
		db.Callback().Delete().After("*").Register("step", step),
		db.Callback().Raw().After("*").Register("step", step),
	)
}

func (r *request) run(p program) {
	defer close(r.done)
	if !r.wrapped {
		r.err = p.code(r)
		return
	}
	deliver := p.deliver
	if deliver == nil {
		deliver = deliverPlainly
	}
	r.err = deliver(r, func(tx *gorm.DB) error {
		callerCtx := r.ctx
		r.ctx = tx.Statement.Context
		defer func() { r.ctx = callerCtx }()
		defer r.step()
		return p.code(r)
	})
}

func deliverPlainly(r *request, handler func(*gorm.DB) error) error {
	_, err := idempotency.Wrap(r.db()).Idempotent("shop", r.eventID, nil, handler, r.options...)
	return err
}

// deliverAfterRollback fails a first delivery after all of its work, and then redelivers the event.
func deliverAfterRollback(r *request, handler func(*gorm.DB) error) error {
	errLate := errors.New("a late failure")
	err := deliverPlainly(r, func(tx *gorm.DB) error {
		if err := handler(tx); err != nil {
			return err
		}
		return errLate
	})
	if !errors.Is(err, errLate) {
		return fmt.Errorf("the first delivery did not fail at its end: %w", err)
	}
	return deliverPlainly(r, handler)
}

// interleaving is one order of two requests. The leader runs until its step pauseAt. The other request then runs until it
// ends or has to wait, and then both continue.
type interleaving struct {
	wrapped [2]bool
	leader  int
	pauseAt int32
}

// outcome is the result of an interleaving.
type outcome struct {
	fault   fault
	details string

	// overlapped is false if the leader ended before it reached its pause.
	overlapped bool
}

// trial runs one program of a scenario.
type trial struct {
	*database

	scenario scenario
	program  program
	app      *application
}

func (s scenario) test(t *testing.T) {
	t.Helper()
	if len(s.remedies) == 0 || len(s.twins) == 0 {
		t.Fatal("a scenario needs a remedy and a twin")
	}
	d := newDatabase(t)
	s.eachTrial(t, d, "remedy", s.remedies, (*trial).requireNoFault)
	s.eachTrial(t, d, "twin", s.twins, (*trial).requireFault)
}

func (s scenario) eachTrial(t *testing.T, d *database, kind string, programs []program, check func(*trial, pairing)) {
	t.Helper()
	for _, p := range programs {
		if !testdb.Of(t).Has(p.needs...) {
			continue
		}
		pairings := p.pairings
		if pairings == nil {
			pairings = []pairing{twoHandlers, handlerAndUnwrapped}
		}
		for _, pairing := range pairings {
			t.Run(kind+": "+p.name+"/"+pairing.name, func(t *testing.T) {
				app := newApplication(t, d, p.isolation)
				requireNoError(t, stepAfterStatements(app.gormDB))
				check(&trial{database: &database{t: t, dsn: d.dsn, observer: d.observer}, scenario: s, program: p, app: app}, pairing)
			})
		}
	}
}

func (tr *trial) requireNoFault(pairing pairing) {
	overlaps := 0
	for order, got := range tr.outcomes(pairing) {
		if got.fault != noFault {
			tr.t.Fatalf("%+v: got %s: %s", order, got.fault, got.details)
		}
		if got.overlapped {
			overlaps++
		}
	}
	if overlaps == 0 {
		tr.t.Fatal("the requests never overlapped")
	}
	tr.t.Logf("right in %d interleavings", overlaps)
}

func (tr *trial) requireFault(pairing pairing) {
	// Otherwise the twin could go wrong for a reason that has nothing to do with the remedy.
	if got := tr.run(interleaving{}); got.fault != noFault {
		tr.t.Fatalf("even unwrapped and in sequence, got %s: %s", got.fault, got.details)
	}
	for order, got := range tr.outcomes(pairing) {
		if slices.Contains(tr.program.faults, got.fault) {
			tr.t.Logf("%+v: %s: %s", order, got.fault, got.details)
			return
		}
	}
	tr.t.Fatalf("no interleaving ended in one of %q", tr.program.faults)
}

// outcomes runs the interleavings in which either request pauses once, after each of its steps in turn.
func (tr *trial) outcomes(pairing pairing) iter.Seq2[interleaving, outcome] {
	return func(yield func(interleaving, outcome) bool) {
		for _, wrapped := range pairing.lineups {
			for leader := range 2 {
				for pauseAt := int32(1); ; pauseAt++ {
					order := interleaving{wrapped: wrapped, leader: leader, pauseAt: pauseAt}
					got := tr.run(order)
					if !yield(order, got) {
						return
					}
					if !got.overlapped {
						break
					}
				}
			}
		}
	}
}

func (tr *trial) run(order interleaving) (got outcome) {
	tr.reset(tr.scenario.seed...)
	tr.app.cache = newCache()
	if beforehand := tr.program.beforehand; beforehand != nil {
		requireNoError(tr.t, beforehand(tr.app.gormDB, tr.newRequest(tr.t.Context(), 0, false)))
	}
	ctx, cancel := context.WithCancel(tr.t.Context())
	defer cancel()
	leader := tr.newRequest(ctx, order.leader, order.wrapped[order.leader])
	leader.pauseAt = order.pauseAt
	follower := tr.newRequest(ctx, 1-order.leader, order.wrapped[1-order.leader])
	haveEnded := func() bool { return isClosed(leader.done) && isClosed(follower.done) }
	// A mutex's holder can wait only for a row of the request that wants the mutex. No database resolves that.
	hangs := func(r *request) bool { return r.waitsInProcess() && tr.hasLockWait() && r.waitsInProcess() }

	go leader.run(tr.program)
	await(tr.t, func() bool { return isClosed(leader.paused) || isClosed(leader.done) })
	got.overlapped = isClosed(leader.paused)

	go follower.run(tr.program)
	await(tr.t, func() bool {
		return isClosed(follower.done) || got.overlapped && (follower.waitsInProcess() || tr.hasLockWait())
	})

	close(leader.resume)
	await(tr.t, func() bool { return haveEnded() || hangs(leader) || hangs(follower) })
	if !haveEnded() {
		cancel()
		await(tr.t, func() bool { return haveEnded() && !tr.hasLockWait() })
		got.fault = hang
		got.details = "one request waits for a row, and the other for its mutex or its worker"
		return got
	}
	got.fault, got.details = tr.judge(errors.Join(leader.err, follower.err))
	return got
}

func (tr *trial) newRequest(ctx context.Context, number int, wrapped bool) *request {
	r := &request{
		application: tr.app,
		number:      number,
		wrapped:     wrapped,
		eventID:     rand.Text(),
		paused:      make(chan struct{}),
		resume:      make(chan struct{}),
		done:        make(chan struct{}),
	}
	r.ctx = context.WithValue(ctx, requestKey{}, r)
	return r
}

// judge returns the fault of two requests that have ended with err.
func (tr *trial) judge(err error) (_ fault, details string) {
	if idempotency.Transient(err) {
		return conflict, err.Error()
	}
	if err != nil {
		return otherError, err.Error()
	}
	requireNoError(tr.t, tr.app.outbox.RunOnce(tr.t.Context()))
	if afterwards := tr.program.afterwards; afterwards != nil {
		requireNoError(tr.t, afterwards(tr.app.gormDB, tr.newRequest(tr.t.Context(), 0, false)))
	}
	for query, want := range tr.scenario.totals {
		if got := tr.number(query); got != want {
			return wrongTotals, fmt.Sprintf("%s: got %d, want %d", query, got, want)
		}
	}
	return noFault, ""
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// await polls a condition. Its limit only ends a test that is stuck.
func await(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the requests make no progress")
		}
	}
}
