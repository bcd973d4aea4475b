package operations

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// While a snapshot is open, InnoDB keeps the index entries of deleted keys. A sweep must not read them again.
func TestSweepIsLinearWhileSnapshotIsOpen(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		// Only a global counter shows the reads of deleted entries, so the subtests run in sequence on their own server. Small
		// pages and long IDs let a few keys fill many pages.
		server, err := mysqlserver.Start("--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin",
			"--innodb-page-size=8k", "--innodb-stats-auto-recalc=0")
		fixture.RequireNoError(t, err)
		defer func() { fixture.AssertNoError(t, server.Stop()) }()

		dsn, err := server.Create()
		fixture.RequireNoError(t, err)
		pool, err := sql.Open("mysql", dsn)
		fixture.RequireNoError(t, err)
		defer pool.Close()
		backup, err := pool.Conn(t.Context())
		fixture.RequireNoError(t, err)
		defer backup.Close()
		_, err = backup.ExecContext(t.Context(), "START TRANSACTION WITH CONSISTENT SNAPSHOT")
		fixture.RequireNoError(t, err)

		const keys = 1200
		const batchSize = 10
		const batches = keys / batchSize
		for name, expiry := range map[string]string{
			"distinct expiry times": "TIMESTAMP'2020-01-02 00:00:00' + INTERVAL n SECOND",
			"one expiry time":       "'2020-01-02'",
			"no expiry time":        "NULL",
		} {
			t.Run("SweepOnce with "+name, func(t *testing.T) {
				db := openOldKeys(t, server, keys, expiry, idempotency.Config{})
				sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: batchSize})
				pages := pageCounter{db: db}
				for range batches {
					_, err := sweeper.SweepOnce(t.Context())
					fixture.RequireNoError(t, err)
					pages.record(t)
				}
				fixture.AssertKeyCount(t, db, "s", 0)
				assertSteady(t, pages.perStep[1:21], pages.perStep[batches-20:])
			})
		}

		// Run deletes the backlog in sweeps of one batch, and then ticks with nothing to delete. The ticks are compared
		// with those on an empty table.
		t.Run("Run", func(t *testing.T) {
			const idleTicks = 20
			run := func(keys int) (backlog, idle []int64) {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				var pages pageCounter
				sweeps := keys / batchSize
				observe := func(_ context.Context, swept idempotency.Observation) {
					fixture.AssertNoError(t, swept.Err)
					pages.record(t)
					if len(pages.perStep) == sweeps+idleTicks {
						cancel()
					}
				}
				pages.db = openOldKeys(t, server, keys, "'2020-01-02'", idempotency.Config{Observe: observe})
				config := idempotency.SweeperConfig{BatchSize: batchSize, MaxBatches: 1, Interval: time.Millisecond}
				fixture.RequireNoError(t, fixture.NewSweeper(t, pages.db, config).Run(ctx))
				fixture.AssertKeyCount(t, pages.db, "s", 0)
				// The sweep after the backlog only finds its end. It is not idle, because Run can restart only after that.
				return pages.perStep[:sweeps], pages.perStep[sweeps+1:]
			}
			_, idleBefore := run(0)
			backlog, idleAfter := run(keys)
			assertSteady(t, backlog[1:21], backlog[batches-20:])
			assertSteady(t, idleBefore, idleAfter)
		})
	}, testdb.MySQL)
}

// openOldKeys creates a table of old keys. expiry is an expression of the key's number n.
func openOldKeys(t *testing.T, server *mysqlserver.Server, keys int, expiry string, config idempotency.Config) *gorm.DB {
	t.Helper()
	dsn, err := server.Create()
	fixture.RequireNoError(t, err)
	db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: config})
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool))
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, expires_at)
		WITH RECURSIVE digits (d) AS (SELECT 0 UNION ALL SELECT d + 1 FROM digits WHERE d < 99)
		SELECT 's', LPAD(n, 1000, '0'), '', '2020-01-01', `+expiry+`
		FROM (SELECT a.d * 100 + b.d AS n FROM digits a, digits b) AS numbers WHERE n < ? ORDER BY n`, keys)
	return db
}

// pageCounter records how many pages the server reads in each step.
type pageCounter struct {
	db      *gorm.DB
	total   int64
	perStep []int64
}

func (c *pageCounter) record(t *testing.T) {
	t.Helper()
	var name string
	var total int64
	fixture.RequireNoError(t, c.db.Raw("SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'").Row().Scan(&name, &total))
	c.perStep = append(c.perStep, total-c.total)
	c.total = total
}

// assertSteady checks that a step reads neither the keys before it, nor those after it. It compares minimums,
// because the server's background work and a sweep's rare restarts only add reads.
func assertSteady(t *testing.T, early, late []int64) {
	t.Helper()
	slack := slices.Min(early)/4 + 30 // The indexes of a filled table are deeper, and its keys are not spread evenly.
	t.Logf("pages per step: %d early, %d late", slices.Min(early), slices.Min(late))
	if slices.Min(late) > slices.Min(early)+slack || slices.Min(early) > 2*slices.Min(late) {
		t.Errorf("the pages read per step changed from %v to %v", early, late)
	}
}

// With innodb_lock_wait_timeout = 0, MariaDB's SKIP LOCKED fails if it skips the only row of a statement. MySQL raises
// the value to 1.
func TestSweepSkipsLockedKeyWithoutLockWait(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).DSN(t) + "&innodb_lock_wait_timeout=0"})
		insertKeys(t, db, "s", 3, 60*fixture.Day, 31*fixture.Day)
		holder := db.Begin()
		defer holder.Rollback()
		eventID := fixture.QueryValue[string](t, db, "SELECT MIN(event_id) FROM idempotency_keys")
		fixture.MustExec(t, holder, "UPDATE idempotency_keys SET response_status = 200 WHERE source = 's' AND event_id = ?", eventID)
		requireSwept(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 1}), 2)
	}, testdb.MySQL)
}

// Of two sweepers on different nodes of a cluster, one loses the certification. A trigger raises the same errors.
func TestSweepReportsCertificationConflictAsBusy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "s", 3, 60*fixture.Day, 31*fixture.Day)
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{})
		for _, number := range []int{1213, 3101} {
			fixture.MustExec(t, db, fmt.Sprintf(`CREATE TRIGGER conflict BEFORE DELETE ON idempotency_keys FOR EACH ROW
				SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = %d`, number))
			if report, err := sweeper.Sweep(t.Context()); err != nil || !report.Busy || report.CaughtUp || report.Deleted != 0 {
				t.Errorf("error %d: got %+v, %v; want busy", number, report, err)
			}
			fixture.MustExec(t, db, "DROP TRIGGER conflict")
		}
		requireSwept(t, sweeper, 3)
	}, testdb.MySQL)
}
