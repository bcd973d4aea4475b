//go:build unix

package main

import (
	"cmp"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

// TestMain lets the test's program be the workers too.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "worker" {
		main()
		return
	}
	m.Run()
}

// bugs are those that the application can have.
var bugs = []string{
	"claim first",      // the claim is committed before the effect
	"early answer",     // the sender is answered before the commit
	"digest ignored",   // a changed body is a duplicate
	"early sweep",      // keys are deleted before their retention is over
	"other connection", // one of the handler's writes is not in its transaction

	"batch sorted by ID",   // a batch is not applied in input order
	"worker joins handler", // an unrelated request's write is rolled back with a handler
	"setting not restored", // a connection returns to the pool with a changed setting
}

// The checker finds each planted bug within ten storms, and nothing without one. The checker is the same on the other
// databases, so a few bugs will do there.
func TestPlantedBugsAreFound(t *testing.T) {
	plant(t, onPostgres, 6*time.Second, bugs...)
	plant(t, onMySQL, 3*time.Second, "other connection", "setting not restored")
	plant(t, onSQLite, 3*time.Second, "early answer", "early sweep", "setting not restored")
}

func plant(t *testing.T, on *database, length time.Duration, bugs ...string) {
	for _, bug := range append(bugs, "") {
		t.Run(on.name+"/"+cmp.Or(bug, "none"), func(t *testing.T) {
			const storms = 10
			for seed := range storms {
				longer := time.Duration(seed) * time.Second // a busy machine delivers little
				err := (&storm{on: on, seed: uint64(seed + 1), bug: bug}).run(t.Context(), length+longer)
				switch {
				case errors.Is(err, errViolated) && bug != "":
					return
				case err != nil:
					t.Fatal(err)
				case bug == "":
					return
				}
			}
			t.Errorf("%d storms have not found the bug", storms)
		})
	}
}

// A server that may forget the last transactions forgets a key and its effect together.
func TestLostEventsAreLostWhole(t *testing.T) {
	for seed := uint64(1); ; seed++ {
		s := &storm{on: onPostgres, seed: seed, forgetful: true}
		if err := s.run(t.Context(), 5*time.Second); err != nil {
			t.Fatal(err)
		}
		if s.lost > 0 {
			return
		}
	}
}

// A database that others run may be used too.
func TestGivenDatabase(t *testing.T) {
	if err := (&storm{on: onPostgres, dsn: gormtest.DSN(t)}).run(t.Context(), 5*time.Second); err != nil {
		t.Fatal(err)
	}
}
