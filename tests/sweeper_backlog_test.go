package tests

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestSweeperRunContinuesWithBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for n := range 7 {
			requireProcessed(t, db, strconv.Itoa(n))
		}
		mustExec(t, db, "UPDATE idempotency_keys SET claimed_at = '2020-01-01 00:00:00', expires_at = '2020-01-02 00:00:00'")
		sweeper := newSweeper(t, db, idempotency.SweeperConfig{
			BatchSize:  2,
			MaxBatches: 1,
			Pause:      time.Millisecond,
			Interval:   time.Hour,
		})

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { assertNoError(t, sweeper.Run(ctx)) })
		eventually(t, "the backlog is deleted", func() bool {
			return queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") == 0
		})
	})
}

// The holder of a lock may be the application, so Run does not leave the backlog to it for a whole Interval.
func TestSweeperRunRetriesAfterLockTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed observationRecorder
		dsn := withShortBusyTimeout(testdb.Of(t).DSN(t))
		db := openDB(t, dbOptions{dsn: dsn, config: idempotency.Config{Observe: observed.add}})
		insertKeys(t, db, "s", 7, 60*day, 31*day)
		application := db.Begin()
		defer application.Rollback()
		requireNoError(t, writeOrder(application))
		sweeper := newSweeper(t, db, idempotency.SweeperConfig{BatchSize: 2, Interval: time.Hour})
		if report, err := sweeper.Sweep(t.Context()); err != nil || !report.Busy {
			t.Fatalf("got %+v, %v; want busy", report, err)
		}

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { assertNoError(t, sweeper.Run(ctx)) })
		eventually(t, "Run is blocked by the lock", func() bool { return len(observed.ofKind(idempotency.Swept)) >= 2 })
		requireNoError(t, application.Commit().Error)
		eventually(t, "the backlog is deleted", func() bool {
			return queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") == 0
		})
	}, testdb.SQLite)
}

// Run pauses after a batch, with no transaction open, and the end of its context ends the pause.
func TestSweeperRunPausesWithoutBlockingWriters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		insertKeys(t, db, "old", 7, 60*day, 31*day)
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 2, Pause: time.Hour})
		requireNoError(t, err)

		var running sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { assertNoError(t, sweeper.Run(ctx)) })
		eventually(t, "a batch is deleted", func() bool {
			return queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") < 7
		})
		requireProcessed(t, db, "new")
		cancel()
		running.Wait()
		assertKeyCount(t, db, "old", 5)
	})
}

// Run leaves its cursor at the present. A later Sweep still finds a backdated key.
func TestSweepAfterRunFindsBackdatedKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		sweeps := 0
		stopAfterThird := func(context.Context, idempotency.Observation) {
			sweeps++
			if sweeps == 3 {
				cancel()
			}
		}
		db := openDB(t, dbOptions{config: idempotency.Config{Observe: stopAfterThird}})
		sweeper := newSweeper(t, db, idempotency.SweeperConfig{Interval: time.Millisecond})
		requireNoError(t, sweeper.Run(ctx))
		insertKeys(t, db, "s", 1, 60*day, 50*day)
		requireSwept(t, sweeper, 1)
	})
}

// Run finds a key that expires before the position where its passes resume.
func TestSweeperRunRevisitsEarlierKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
		defer cancel()
		var db *gorm.DB
		sweeps := 0
		observe := func(_ context.Context, swept idempotency.Observation) {
			sweeps++
			if sweeps == 5 {
				insertKeys(t, db, "s", 1, 60*day, 50*day)
			}
			if swept.Count > 0 || sweeps == 10 {
				cancel()
			}
		}
		db = openDB(t, dbOptions{dsn: dsn, config: idempotency.Config{Observe: observe}})
		requireNoError(t, newSweeper(t, db, idempotency.SweeperConfig{Interval: time.Millisecond}).Run(ctx))
		assertKeyCount(t, db, "s", 0)
	})
}

// A resolved failure would be listed again if its key were deleted first, so a locked failures table postpones the sweep.
func TestSweepIsBusyWhileFailuresAreLocked(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dsn = perDatabase[string]{
			postgres: withParameter(dsn, "lock_timeout", "100"),
			mysql:    dsn + "&lock_wait_timeout=1",
			sqlite:   withShortBusyTimeout(dsn),
		}.of(t)
		db := openDB(t, dbOptions{dsn: dsn})
		insertKeys(t, db, "s", 1, 60*day, 50*day)
		mustExec(t, db, `INSERT INTO idempotency_keys_failures (source, event_id, times, first_at, last_at, reason)
			SELECT source, event_id, 1, claimed_at, claimed_at, '' FROM idempotency_keys`)
		holder := db.Begin()
		defer holder.Rollback()
		mustExec(t, holder, perDatabase[string]{
			postgres: "LOCK TABLE idempotency_keys_failures",
			mysql:    "LOCK TABLES idempotency_keys_failures WRITE",
			sqlite:   "UPDATE idempotency_keys_failures SET times = 2",
		}.of(t))

		sweeper := newSweeper(t, db, idempotency.SweeperConfig{})
		if report, err := sweeper.Sweep(t.Context()); err != nil || !report.Busy || report.Deleted != 0 {
			t.Errorf("got %+v, %v; want busy", report, err)
		}
		if testdb.Of(t).Has(testdb.MySQL) {
			mustExec(t, holder, "UNLOCK TABLES")
		}
		requireNoError(t, holder.Commit().Error)
		requireSwept(t, sweeper, 1)
		if left := queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys_failures"); left != 0 {
			t.Errorf("%d failures are left, want none", left)
		}
	})
}
