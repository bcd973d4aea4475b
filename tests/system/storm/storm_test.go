//go:build unix

package main

import (
	"cmp"
	"errors"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/gormtest"
	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

// TestMain lets the test binary act as a worker.
func TestMain(m *testing.M) {
	isWorker := hasCommand(workerCommand) || hasCommand(inboxWorkerCommand) || hasCommand(patientWorkerCommand)
	if isWorker {
		main()
		return
	}
	m.Run()
}

// bugs lists the bugs that can be planted in the application.
var bugs = []string{
	"claim first",      // The claim is committed before the handler's writes.
	"early answer",     // The response is sent before the commit.
	"digest ignored",   // A different body is treated as a duplicate.
	"early sweep",      // Keys are deleted before they expire.
	"other connection", // One of the handler's writes is outside its transaction.

	"batch sorted by ID",   // A batch is not applied in input order.
	"worker joins handler", // An unrelated request's write is rolled back with a handler.
	"setting not restored", // A connection returns to the pool with a changed setting.
}

// The checker finds each planted bug within ten runs, and reports no violation if no bug is planted. All databases use
// the same checker, so a few bugs suffice on MySQL and SQLite.
func TestPlantedBugsAreFound(t *testing.T) {
	plant(t, onPostgres, 6*time.Second, bugs...)
	plant(t, onMySQL, 3*time.Second, "other connection", "setting not restored")
	plant(t, onSQLite, 3*time.Second, "early answer", "early sweep", "setting not restored")
}

func plant(t *testing.T, target *database, length time.Duration, bugs ...string) {
	for _, bug := range append(bugs, "") {
		t.Run(target.name+"/"+cmp.Or(bug, "none"), func(t *testing.T) {
			const runs = 10
			for seed := range runs {
				extra := time.Duration(seed) * time.Second // A busy machine completes few deliveries.
				err := (&storm{database: target, seed: uint64(seed + 1), bug: bug}).run(t.Context(), length+extra)
				switch {
				case errors.Is(err, errViolated) && bug != "":
					return
				case err != nil:
					t.Fatal(err)
				case bug == "":
					return
				}
			}
			t.Errorf("the bug was not detected in %d runs", runs)
		})
	}
}

// If the server loses its most recent transactions, a key and its handler's writes are lost together.
func TestLostCommitsAreAtomic(t *testing.T) {
	for seed := uint64(1); ; seed++ {
		s := &storm{database: onPostgres, seed: seed, asyncCommit: true}
		if err := s.run(t.Context(), 5*time.Second); err != nil {
			t.Fatal(err)
		}
		if s.lost > 0 {
			return
		}
	}
}

// The first fault can come immediately, and must not lose the stress test's own tables.
func TestSetupSurvivesACrash(t *testing.T) {
	s := &storm{database: onPostgres, asyncCommit: true}
	defer s.cleanUp()
	if err := s.prepare(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := s.crash(s, nil); err != nil {
		t.Fatal(err)
	}
	_, _ = s.db.Exec(`SELECT pg_sleep(5)`) // The crash interrupts it.
	var accounts int
	err := withRetry(func() error { return s.db.QueryRow(`SELECT count(*) FROM accounts`).Scan(&accounts) })
	if err != nil || accounts != onPostgres.accounts {
		t.Errorf("got %d accounts and error %v, want %d", accounts, err, onPostgres.accounts)
	}
}

// The stress test can also run on an external database.
func TestExternalDatabase(t *testing.T) {
	if err := (&storm{database: onPostgres, dsn: gormtest.DSN(t)}).run(t.Context(), 5*time.Second); err != nil {
		t.Fatal(err)
	}
}
