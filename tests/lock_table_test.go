package tests

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// isKeyLock selects the rows of pg_locks that are the locks of keys.
const isKeyLock = "locktype = 'advisory' AND objsubid = 1"

func acceptBatch(*gorm.DB, []idempotency.Event) error { return nil }

func prefixedEvents(prefix string, n int) []idempotency.Event {
	events := make([]idempotency.Event, n)
	for i := range events {
		events[i].ID = fmt.Sprint(prefix, i)
	}
	return events
}

// withHangLimit makes a claim that blocks in the server fail the test, instead of hanging it.
func withHangLimit(t *testing.T, db *gorm.DB) *gorm.DB {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return db.WithContext(ctx)
}

// beginWithoutLocks begins a transaction that has claimed so many keys that it takes no locks for further ones.
func beginWithoutLocks(t *testing.T, db *gorm.DB, prefix string) *gorm.DB {
	t.Helper()
	tx := withHangLimit(t, db).Begin()
	requireNoError(t, tx.Error)
	t.Cleanup(func() { tx.Rollback() })
	_, err := idempotency.DoBatch(tx, "filler", prefixedEvents(prefix, 2000), acceptBatch)
	requireNoError(t, err)
	return tx
}

// holdWithoutLocks returns a transaction that holds events without their locks.
func holdWithoutLocks(t *testing.T, db *gorm.DB, events []idempotency.Event) *gorm.DB {
	t.Helper()
	tx := beginWithoutLocks(t, db, "holder")
	const countLocks = "SELECT count(*) FROM pg_locks WHERE " + isKeyLock + " AND pid = pg_backend_pid()"
	before := queryValue[int](t, tx, countLocks)
	_, err := idempotency.DoBatch(tx, "s", events, acceptBatch)
	requireNoError(t, err)
	if after := queryValue[int](t, tx, countLocks); after != before {
		t.Fatalf("the transaction took %d more locks, want 0", after-before)
	}
	return tx
}

// The server is the test's own, because the limit applies to all of its databases together.
func TestBatchesLeaveHalfOfTheLockTableFree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const nominalSize = 100 * 64 // PostgreSQL's defaults.
		settings := map[string]string{"max_connections": "100", "max_locks_per_transaction": "64"}
		server, err := pgserver.Start(t.Context(), pgserver.Options{Settings: settings})
		requireNoError(t, err)
		t.Cleanup(func() { assertNoError(t, server.Stop()) })
		admin := openDB(t, dbOptions{dsn: server.DSN("postgres")})
		logs := &logRecorder{}
		var databases []*gorm.DB
		for _, name := range []string{"first", "second", "third"} {
			mustExec(t, admin, "CREATE DATABASE "+name)
			db := openDB(t, dbOptions{dsn: server.DSN(name), gorm: gorm.Config{Logger: logs}})
			pool, err := db.DB()
			requireNoError(t, err)
			requireNoError(t, migrations.Up(t.Context(), pool))
			databases = append(databases, withHangLimit(t, db))
		}

		release := make(chan struct{})
		var finished sync.WaitGroup
		defer finished.Wait()
		defer close(release)
		for i := range 18 {
			claimed := make(chan struct{})
			signalClaimed := sync.OnceFunc(func() { close(claimed) })
			hold := func(*gorm.DB, []idempotency.Event) error {
				signalClaimed()
				<-release
				return nil
			}
			finished.Go(func() {
				defer signalClaimed()
				events := prefixedEvents(fmt.Sprint(i, "/"), 500)
				results, err := idempotency.DoBatch(databases[i%3], "s", events, hold, idempotency.WithWait(0))
				if got := strings.Count(batchOutcomes(results), "new"); err != nil || got != len(events) {
					t.Errorf("batch %d: got %d new events and error %v, want %d and nil", i, got, err, len(events))
				}
			})
			<-claimed
		}
		// Joined calls draw on the same reservations.
		long := databases[0].Begin()
		defer long.Rollback()
		for i := range 150 {
			_, err := idempotency.Do(long, "joined", fmt.Sprint(i), nil, noopHandler)
			requireNoError(t, err)
		}

		// One batch per database has tokens, and three more share the server's other pool.
		if n := queryValue[int](t, admin, "SELECT count(*) FROM pg_locks WHERE "+isKeyLock); n != 6*500+16 {
			t.Errorf("got %d key locks, want those of 6 batches and 8 joined calls", n)
		}
		if n := queryValue[int](t, admin, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"); n > nominalSize/2 {
			t.Errorf("got %d advisory locks, want at most %d", n, nominalSize/2)
		}
		mustExec(t, admin, "SELECT count(pg_advisory_xact_lock(n)) FROM generate_series(1, ?::int) AS n", nominalSize)
		if warnings := logs.linesAt("warn"); len(warnings) != len(databases) {
			t.Errorf("got warnings %q, want one per plugin", warnings)
		}
		for _, id := range []string{"0/7", "15/7"} {
			_, err := idempotency.Do(databases[0], "s", id, nil, mustNotRun(t), idempotency.WithWait(0))
			requireError(t, err, idempotency.ErrInFlight)
		}
	}, testdb.PostgreSQL)
}

func TestKeysHeldWithoutLocksAreInFlight(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := withParameter(testdb.Of(t).DSN(t), "lock_timeout", "1h")
		db := withHangLimit(t, openDB(t, dbOptions{dsn: dsn}))
		requireProcessed(t, db, "stored")
		const held = `held "é"`
		holder := holdWithoutLocks(t, db, eventsOf(held, "held too"))
		const lockedKey = "locked"
		holdKey(t, db, "s", lockedKey, nil)

		joined := db.Begin()
		defer joined.Rollback()
		claimants := map[string]*gorm.DB{
			"standalone":    db,
			"pipelined":     withHangLimit(t, openDB(t, dbOptions{dialector: pipeline.Open(dsn)})),
			"joined":        joined,
			"without locks": beginWithoutLocks(t, db, "claimant"),
		}
		for name, claimant := range claimants {
			checkTimeout := func(tx *gorm.DB) {
				if got := queryValue[string](t, tx, "SHOW lock_timeout"); got != "1h" {
					t.Errorf("%s: got lock_timeout %s, want 1h", name, got)
				}
			}
			for _, id := range []string{held, lockedKey} {
				_, err := idempotency.Do(claimant, "s", id, nil, mustNotRun(t), idempotency.WithWait(0))
				requireError(t, err, idempotency.ErrInFlight)
				_, err = idempotency.Replay(claimant, "s", id, nil, idempotency.WithWait(0))
				requireError(t, err, idempotency.ErrInFlight)
			}

			fresh := name + ` "é"`
			_, err := idempotency.Replay(claimant, "s", fresh, nil, idempotency.WithWait(0))
			requireError(t, err, idempotency.ErrKeyNotFound)
			_, err = idempotency.Do(claimant, "s", fresh, nil, func(tx *gorm.DB) error {
				checkTimeout(tx)
				return respondJSON(name)(tx)
			})
			requireNoError(t, err)
			result, err := idempotency.Do(claimant, "s", fresh, nil, mustNotRun(t))
			if err != nil || !result.Replayed {
				t.Errorf("%s: got %+v, %v; want a replay", name, result, err)
			}

			events := eventsOf(name+" 1", held, "stored", lockedKey, name+" 2", "held too")
			results, _ := idempotency.DoBatch(claimant, "s", events, func(tx *gorm.DB, _ []idempotency.Event) error {
				checkTimeout(tx)
				return nil
			}, idempotency.WithWait(0))
			assertOutcomes(t, results, "new held replayed held new held")
			checkTimeout(claimant)
		}

		requireNoError(t, joined.Commit().Error)
		requireNoError(t, claimants["without locks"].Commit().Error)
		requireNoError(t, holder.Commit().Error)
		results, err := idempotency.DoBatch(db, "s", eventsOf(held, "joined 1", "without locks 2", "pipelined 1"), placeOrders)
		requireNoError(t, err)
		assertOutcomes(t, results, "replayed replayed replayed replayed")
		if n := queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys WHERE expires_at IS NULL OR expires_at <= claimed_at"); n != 0 {
			t.Errorf("got %d keys without a retention, want 0", n)
		}
	}, testdb.PostgreSQL)
}

func TestSearchForHeldKeysNeedsNoRoundTrips(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := openTraced(t, dbOptions{dsn: dsn})
		events := prefixedEvents("e", 500)
		_, err := idempotency.DoBatch(db, "warm-up", events, acceptBatch)
		requireNoError(t, err)
		trace.drain()
		_, err = idempotency.DoBatch(db, "ordinary", events, acceptBatch)
		requireNoError(t, err)
		trace.assertSteps(t, "begin", "claim", "commit")

		holdWithoutLocks(t, openDB(t, dbOptions{dsn: dsn}), events[:499])
		results, _ := idempotency.DoBatch(withHangLimit(t, db), "s", events, acceptBatch, idempotency.WithWait(0))
		assertOutcomes(t, results, strings.Repeat("held ", 499)+"new")
		if statements := trace.drain(); len(statements) > 9 {
			t.Errorf("got %d statements, want at most 9", len(statements))
		}
	}, testdb.PostgreSQL)
}

// A read-only transaction cannot find out which keys are held without locks, and must not report them as missing.
func TestReadOnlyReplayOfAKeyHeldWithoutLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireProcessed(t, db, "stored")
		holdWithoutLocks(t, db, eventsOf("held"))
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Replay(tx, "s", "held", nil)
			requireError(t, err, idempotency.ErrInFlight)
			_, err = idempotency.Replay(tx, "s", "stored", nil)
			return err
		}, &sql.TxOptions{ReadOnly: true}))
	}, testdb.PostgreSQL)
}

// The locks that a claim only tests belong to the session, so they must be gone when the statement ends.
func TestClaimsLeaveNoLocksBehind(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireProcessed(t, db, "ordinary")
		holder := holdWithoutLocks(t, db, eventsOf("held"))
		requireProcessed(t, db, "guarded")
		requireNoError(t, holder.Rollback().Error)
		const query = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database WHERE locktype = 'advisory' AND datname = current_database()"
		if n := queryValue[int](t, db, query); n != 0 {
			t.Errorf("got %d advisory locks, want 0", n)
		}
	}, testdb.PostgreSQL)
}

func TestKeysAreClaimedWithoutLocksBeforeTheMigration(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := withHangLimit(t, openDB(t, dbOptions{}))
		mustExec(t, db, "ALTER TABLE idempotency_keys DROP COLUMN expires_at")
		holder := holdWithoutLocks(t, db, eventsOf("held"))
		_, err := idempotency.Do(holder, "s", "held too", nil, respondJSON("ok"))
		requireNoError(t, err)
		results, _ := idempotency.DoBatch(db, "s", eventsOf("held", "fresh", "held too"), placeOrders, idempotency.WithWait(0))
		assertOutcomes(t, results, "held new held")
		if got := appliedEvents(t, db); !slices.Equal(got, []string{"fresh"}) {
			t.Errorf("got effects %q, want only fresh", got)
		}
	}, testdb.PostgreSQL)
}
