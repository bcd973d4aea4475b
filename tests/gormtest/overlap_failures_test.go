package gormtest_test

import (
	"context"
	"crypto/rand"
	"errors"
	"runtime"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func doNothing(context.Context) error { return nil }

// requireNoGate checks that Overlap has left no trigger and no lock, and that it can be called again.
func requireNoGate(t *testing.T, db *gorm.DB) {
	t.Helper()
	leftovers := fixture.PerDatabase[string]{
		Postgres: `SELECT (SELECT count(*) FROM pg_proc WHERE proname LIKE 'gormtest%') + (SELECT count(*) FROM pg_locks
			WHERE locktype = 'advisory' AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))`,
		MySQL: "SELECT count(*) FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
	}
	fixture.Eventually(t, "nothing is left", func() bool { return fixture.QueryValue[int](t, db, leftovers.Of(t)) == 0 })
	runOverlap(t, db, asEvent(db, rand.Text(), atomicAdd), doNothing).requireEvidence(t)
}

func TestOverlapFailsWithTheCause(t *testing.T) {
	t.Parallel()
	const noCommit = "^gormtest: deliver did not reach the commit of a new key: "
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "processed", fixture.NoopHandler))
		fails := func(*gorm.DB) error { return errors.New("no such order") }
		skips := func(*gorm.DB) error { return idempotency.ErrSkip }
		panics := func(*gorm.DB) error { panic("boom") }
		exits := func(*gorm.DB) error {
			runtime.Goexit()
			return nil
		}
		for name, c := range map[string]struct {
			deliver, other overlapFunc
			want           string
		}{
			"error":          {deliver: asEvent(db, "1", fails), want: noCommit + "no such order$"},
			"skip":           {deliver: asEvent(db, "2", skips), want: noCommit + ".*skipped the event$"},
			"replay":         {deliver: asEvent(db, "processed", atomicAdd), want: noCommit + "it returned nil.*replay"},
			"no call":        {deliver: asEndpoint(db, atomicAdd), want: noCommit + "it returned nil.*no call"},
			"deliver panics": {deliver: asEvent(db, "3", panics), want: noCommit + "panic at .*overlap_failures_test.go.*boom$"},
			"other panics": {
				deliver: asEvent(db, "4", atomicAdd),
				other:   asEvent(db, "5", panics),
				want:    "other did not return: panic at .*overlap_failures_test.go.*boom$",
			},
			"other exits": {deliver: asEvent(db, "6", atomicAdd), other: asEndpoint(db, exits), want: "other did not return: .*t.FailNow"},
		} {
			t.Run(name, func(t *testing.T) {
				runOverlap(t, db, c.deliver, c.other).assertFailure(t, c.want)
				requireNoGate(t, db)
				fixture.RequirePoolIdle(t, db)
			})
		}
	}, testdb.RowLocks)
}

func TestOverlapCleansUpAfterAForgottenCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		tx := db.Begin()
		defer tx.Rollback()
		forgets := func(context.Context) error { return fixture.ViaDo(tx, "1", atomicAdd) }
		runOverlap(t, db, forgets, doNothing).assertFailure(t, "deliver did not reach the commit of a new key: it returned nil")
		requireNoGate(t, db)
	}, testdb.PostgreSQL)
}

// The delivery's own deadline can end it at the gate. The test would then check rows that never overlapped.
func TestOverlapFailsIfTheDeliveryEndsWhileItIsHeld(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		otherStarted := make(chan struct{})
		delivered := make(chan error, 1)
		stopsWaiting := func(ctx context.Context) error {
			go func() { delivered <- asEvent(db, "1", atomicAdd)(ctx) }()
			<-otherStarted
			return context.DeadlineExceeded
		}
		waitsForTheCommit := func(context.Context) error {
			close(otherStarted)
			return <-delivered
		}
		runOverlap(t, db, stopsWaiting, waitsForTheCommit).assertFailure(t, "deliver ended while its commit was held.*deadline exceeded")
		requireNoGate(t, db)
	}, testdb.RowLocks)
}

func TestOverlapRejectsAnUnsuitableHandle(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		if !testdb.Of(t).Has(testdb.RowLocks) {
			runOverlap(t, db, nil, nil).assertFailure(t, "SQLite, whose triggers cannot wait")
			return
		}
		runOverlap(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 2}), nil, nil).assertFailure(t, "pool is too small.*needs 3.*allows 2")
		runOverlap(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Table: "missing"}}), nil, nil).assertFailure(t, "missing.*migrated database")

		tx := db.Begin()
		runOverlap(t, tx, nil, nil).assertFailure(t, "the handle is in a transaction")
		fixture.RequireNoError(t, tx.Rollback().Error)

		// The second call must not drop the first one's trigger.
		runOverlap(t, db, func(ctx context.Context) error {
			runOverlap(t, db, nil, nil).assertFailure(t, "no other test is using.*run: DROP")
			return asEvent(db, "1", atomicAdd)(ctx)
		}, doNothing).requireEvidence(t)
		requireNoGate(t, db)
		fixture.RequirePoolIdle(t, db)
	})
}

func TestOverlapNamesTheMissingPrivilege(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		user := rand.Text()
		fixture.MustExec(t, admin, "CREATE USER '"+user+"'@localhost")
		fixture.MustExec(t, admin, "GRANT ALL ON * TO '"+user+"'@localhost")
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: strings.Replace(dsn, "root", user, 1)})
		runOverlap(t, db, nil, nil).assertFailure(t, "needs the PROCESS privilege")
		requireNoGate(t, admin)

		// This user may not read performance_schema.
		fixture.MustExec(t, admin, "GRANT PROCESS, SUPER ON *.* TO '"+user+"'@localhost")
		db = fixture.OpenDB(t, fixture.DBOptions{DSN: strings.Replace(dsn, "root", user, 1)})
		runOverlap(t, db, asEvent(db, "first", atomicAdd), asEndpoint(db, atomicAdd)).requireEvidence(t)
	}, testdb.MySQL)
}
