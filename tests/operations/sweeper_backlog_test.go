package operations

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestSweeperRunContinuesWithBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for n := range 7 {
			fixture.RequireProcessed(t, db, strconv.Itoa(n))
		}
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET claimed_at = '2020-01-01 00:00:00', expires_at = '2020-01-02 00:00:00'")
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{
			BatchSize:  2,
			MaxBatches: 1,
			Pause:      time.Millisecond,
			Interval:   time.Hour,
		})

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { fixture.AssertNoError(t, sweeper.Run(ctx)) })
		fixture.Eventually(t, "the backlog is deleted", func() bool {
			return fixture.QueryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") == 0
		})
	})
}

// The holder of a lock may be the application, so Run does not leave the backlog to it for a whole Interval.
func TestSweeperRunRetriesAfterLockTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed fixture.ObservationRecorder
		dsn := fixture.WithShortBusyTimeout(testdb.Of(t).DSN(t))
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Observe: observed.Add}})
		insertKeys(t, db, "s", 7, 60*fixture.Day, 31*fixture.Day)
		application := db.Begin()
		defer application.Rollback()
		fixture.RequireNoError(t, fixture.WriteOrder(application))
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 2, Interval: time.Hour})
		if report, err := sweeper.Sweep(t.Context()); err != nil || !report.Busy {
			t.Fatalf("got %+v, %v; want busy", report, err)
		}

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { fixture.AssertNoError(t, sweeper.Run(ctx)) })
		fixture.Eventually(t, "Run is blocked by the lock", func() bool { return len(observed.OfKind(idempotency.Swept)) >= 2 })
		fixture.RequireNoError(t, application.Commit().Error)
		fixture.Eventually(t, "the backlog is deleted", func() bool {
			return fixture.QueryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") == 0
		})
	}, testdb.SQLite)
}

// Run pauses after a batch, with no transaction open, and the end of its context ends the pause.
func TestSweeperRunPausesWithoutBlockingWriters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "old", 7, 60*fixture.Day, 31*fixture.Day)
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 2, Pause: time.Hour})
		fixture.RequireNoError(t, err)

		var running sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { fixture.AssertNoError(t, sweeper.Run(ctx)) })
		fixture.Eventually(t, "a batch is deleted", func() bool {
			return fixture.QueryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") < 7
		})
		fixture.RequireProcessed(t, db, "new")
		cancel()
		running.Wait()
		fixture.AssertKeyCount(t, db, "old", 5)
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
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: stopAfterThird}})
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{Interval: time.Millisecond})
		fixture.RequireNoError(t, sweeper.Run(ctx))
		insertKeys(t, db, "s", 1, 60*fixture.Day, 50*fixture.Day)
		requireSwept(t, sweeper, 1)
	})
}

// Run finds a key that expires before the position where its passes resume.
func TestSweeperRunRevisitsEarlierKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		ctx, cancel := context.WithTimeout(t.Context(), fixture.LongTimeout)
		defer cancel()
		var db *gorm.DB
		sweeps := 0
		observe := func(_ context.Context, swept idempotency.Observation) {
			sweeps++
			if sweeps == 5 {
				insertKeys(t, db, "s", 1, 60*fixture.Day, 50*fixture.Day)
			}
			if swept.Count > 0 || sweeps == 10 {
				cancel()
			}
		}
		db = fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Observe: observe}})
		fixture.RequireNoError(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{Interval: time.Millisecond}).Run(ctx))
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

// A resolved failure would be listed again if its key were deleted first, so a locked failures table postpones the sweep.
func TestSweepIsBusyWhileFailuresAreLocked(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dsn = fixture.PerDatabase[string]{
			Postgres: fixture.WithParameter(dsn, "lock_timeout", "100"),
			MySQL:    dsn + "&lock_wait_timeout=1",
			SQLite:   fixture.WithShortBusyTimeout(dsn),
		}.Of(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		insertKeys(t, db, "s", 1, 60*fixture.Day, 50*fixture.Day)
		fixture.MustExec(t, db, `INSERT INTO idempotency_keys_failures (source, event_id, times, first_at, last_at, reason)
			SELECT source, event_id, 1, claimed_at, claimed_at, '' FROM idempotency_keys`)
		holder := db.Begin()
		defer holder.Rollback()
		fixture.MustExec(t, holder, fixture.PerDatabase[string]{
			Postgres: "LOCK TABLE idempotency_keys_failures",
			MySQL:    "LOCK TABLES idempotency_keys_failures WRITE",
			SQLite:   "UPDATE idempotency_keys_failures SET times = 2",
		}.Of(t))

		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{})
		if report, err := sweeper.Sweep(t.Context()); err != nil || !report.Busy || report.Deleted != 0 {
			t.Errorf("got %+v, %v; want busy", report, err)
		}
		if testdb.Of(t).Has(testdb.MySQL) {
			fixture.MustExec(t, holder, "UNLOCK TABLES")
		}
		fixture.RequireNoError(t, holder.Commit().Error)
		requireSwept(t, sweeper, 1)
		if left := fixture.QueryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys_failures"); left != 0 {
			t.Errorf("%d failures are left, want none", left)
		}
	})
}
