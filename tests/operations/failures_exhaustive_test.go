//go:build exhaustive

package operations

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Both the writer, after every 1,000 failures, and a sweep delete the oldest rows of a full table.
func TestFailuresTableKeepsTheNewest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		insertFailures(t, db, 1, store.MaxFailures)
		insertFailures(t, db, 2*store.MaxFailures, 2*store.MaxFailures+9)
		_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		fixture.RequireNoError(t, err)
		fixture.AwaitFailureRows(t, db, "TRUE", store.MaxFailures)
		fixture.AwaitFailureRows(t, db, "event_id LIKE '20000_'", 0)

		failBatch(t, db, 1000)
		// The writer may take 35 seconds to write and trim, and SQLite is slow under the race detector.
		fixture.EventuallyWithin(t, time.Minute, "the table is trimmed", func() bool { return len(logs.LinesAt("warn")) > 0 })
		if logged := logs.LinesAt("warn"); !strings.Contains(logged[0], "is full") || !strings.Contains(logged[0], "(1000 dropped)") {
			t.Errorf("got warnings %q, want one that 1000 rows of a full table were dropped", logged)
		}
		fixture.AwaitFailureRows(t, db, "TRUE", store.MaxFailures)
		fixture.AwaitFailureRows(t, db, "source = 'batch'", 1000)
	})
}

// Each failure is listed once, unless the server stalls for so long that its write times out. A warning then counts it.
func TestConcurrentFailuresAreAllListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, conns := range []int{16, 1} {
			logs := &fixture.LogRecorder{}
			db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: conns, GORM: gorm.Config{Logger: logs}})
			// Only a warning says why failures were dropped.
			t.Cleanup(func() { t.Logf("warnings with %d connections: %q", conns, logs.LinesAt("warn")) })
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			pool.SetMaxIdleConns(conns)
			const failures = 600
			failFromWorkers(t, failures, func(n int) (*gorm.DB, string) { return db, strconv.Itoa(n) })
			fixture.Eventually(t, "each failure is listed once, or its write has timed out", func() bool {
				listed := fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE times = 1")
				return listed > 0 && listed+countTimedOut(logs) >= failures // A write that timed out may still have succeeded.
			})
			fixture.AwaitFailureRows(t, db, "times <> 1", 0)
		}
	})
}

func TestFailureWhoseWriteTimesOutIsLoggedAsDropped(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
		fixture.RequireProcessed(t, db, "dropped")
		unlock := lockFailuresTable(t, dsn)
		failWithMismatch(t, db, "dropped")
		fixture.Eventually(t, "a warning counts the failure", func() bool { return countTimedOut(logs) == 1 })
		unlock()
		fixture.FailDelivery(t, db, "listed", reasonError("declined"))
		fixture.AwaitFailureRows(t, db, "event_id = 'listed'", 1)
	}, testdb.Server) // On SQLite, a write that meets a lock fails sooner, and is retried.
}

// countTimedOut returns the number of failures that were logged as dropped because their write had timed out.
func countTimedOut(logs *fixture.LogRecorder) (total int) {
	const format = "warn idempotency: cannot record failed events (%d dropped): context deadline exceeded"
	for _, line := range logs.LinesAt("warn") {
		var count int
		if _, err := fmt.Sscanf(line, format, &count); err == nil {
			total += count
		}
	}
	return total
}

func TestFailuresOfALargeBatchAreAllListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{MaxConns: 1})
		failBatch(t, db, 2500)
		fixture.AwaitFailureRows(t, db, "times = 1", 2500)
		if writes := trace.Count("failure"); writes != 3 {
			t.Errorf("the failures took %d statements, want 3", writes)
		}
	})
}

// Failures are written and swept while deliveries of the same events succeed and fail.
func TestFailuresAndSweepsDoNotDisturbDeliveries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const events = 60
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 12, GORM: gorm.Config{Logger: logs}, Config: idempotency.Config{Wait: fixture.LongTimeout}})
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{})
		var workers sync.WaitGroup
		for worker := range 4 {
			workers.Go(func() {
				for n := worker; n < events; n += 4 {
					fixture.FailDelivery(t, db, strconv.Itoa(n), fixture.DeclinedError{})
					fixture.AssertError(t, fixture.ViaDo(db, strconv.Itoa(n), fixture.PlaceOrder("e")), nil)
					fixture.FailDelivery(t, db, "never"+strconv.Itoa(n%5), fixture.DeclinedError{})
					_, err := sweeper.Sweep(t.Context())
					fixture.AssertError(t, err, nil)
				}
			})
		}
		workers.Wait()
		fixture.AssertOrderCount(t, db, "e", events)
		fixture.AwaitFailureRows(t, db, fmt.Sprint("times = ", events/5), 5)
		if logged := logs.LinesAt("warn"); len(logged) > 0 {
			t.Errorf("got warnings %q, want none", logged)
		}
	})
}

func TestResolvedFailuresDoNotReturnWhenKeysExpire(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertFailures(t, db, 1, store.FailureBatchSize+1)
		fixture.MustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
			SELECT source, event_id, '', last_at, last_at, last_at FROM idempotency_keys_failures`)
		report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{Pause: time.Millisecond}).Sweep(t.Context())
		fixture.RequireNoError(t, err)
		if report.Deleted != store.FailureBatchSize+1 {
			t.Errorf("the sweep deleted %d keys, want all", report.Deleted)
		}
		fixture.AssertListedFailures(t, db)
	})
}

// Calls return while the table is locked. Their failures are combined, and written when it is unlocked.
func TestQueuedFailuresOutliveTheirCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		synctest.Test(t, func(t *testing.T) {
			db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn, MaxConns: 4})
			for n := range 8 {
				fixture.RequireProcessed(t, db, strconv.Itoa(n))
			}
			unlock := lockFailuresTable(t, dsn)

			// The write waits in the driver, because the bubble's clock does not advance during a wait in the database.
			stalled, resume := context.WithCancel(t.Context())
			defer resume()
			trace.BeforeEach(func(_ *pgx.Conn, statement string) {
				if fixture.StepOf(statement) == "failure" {
					<-stalled.Done()
				}
			})

			began := time.Now()
			var calls sync.WaitGroup
			for n := range 16 {
				calls.Go(func() { failWithMismatch(t, db, strconv.Itoa(n%8)) })
			}
			calls.Wait()
			if took := time.Since(began); took != time.Second {
				t.Errorf("the calls waited %v for their failures to be written, want a second", took)
			}
			unlock()
			resume()
			synctest.Wait()
			fixture.AwaitFailureRows(t, db, "times = 2", 8)
			if writes := trace.Count("failure"); writes != 2 {
				t.Errorf("got %d statements, want one for the first failure and one for the queued ones", writes)
			}
		})
	})
}

// The bubble's clock does not advance during a statement, so only the database can end the write's wait.
func TestBlockedFailureWriteKeepsASingleConnectionUsable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		setTimeouts := fixture.PerDatabase[string]{
			Postgres: "SET lock_timeout = 50100",
			MySQL:    "SET lock_wait_timeout = 50000, innodb_lock_wait_timeout = 100",
			SQLite:   "PRAGMA busy_timeout = 50100",
		}
		sumOfTimeouts := fixture.PerDatabase[string]{
			Postgres: "SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout'",
			MySQL:    "SELECT @@lock_wait_timeout + @@innodb_lock_wait_timeout",
			SQLite:   "PRAGMA busy_timeout",
		}
		logs := &fixture.LogRecorder{}
		dsn := testdb.Of(t).DSN(t)
		watchdog := time.After(40 * time.Second) // This is real time, and shorter than the session's own timeouts.
		synctest.Test(t, func(t *testing.T) {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
			fixture.RequireProcessed(t, db, "dropped")
			unlock := lockFailuresTable(t, dsn)
			fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
				conn = conn.Session(&gorm.Session{NewDB: true})
				fixture.MustExec(t, conn, setTimeouts.Of(t))
				returned := make(chan struct{})
				go func() {
					defer close(returned)
					failWithMismatch(t, conn, "dropped")
				}()
				select {
				case <-returned:
				case <-watchdog: // A write that is still waiting now succeeds, and fails the test.
				}
				unlock()
				<-returned
				fixture.FailDelivery(t, conn, "listed", reasonError("declined"))
				if sum := fixture.QueryValue[int](t, conn, sumOfTimeouts.Of(t)); sum != 50100 {
					t.Errorf("the session's lock timeouts add up to %d, want 50100", sum)
				}
				return nil
			}))
			fixture.AssertListedFailures(t, db, "s listed 1: declined")
		})
		warnings := strings.Join(logs.LinesAt("warn"), "\n")
		if !strings.Contains(warnings, "(1 dropped)") || !strings.Contains(strings.ToLower(warnings), "lock") {
			t.Errorf("got warnings %q, want one about the dropped failure and the lock", warnings)
		}
	})
}

// failBatch delivers a batch, and then fails each of its events with a digest mismatch.
func failBatch(t *testing.T, db *gorm.DB, size int) {
	t.Helper()
	events := make([]idempotency.Event, size)
	for version, want := range []error{nil, idempotency.ErrDigestMismatch} {
		for n := range events {
			events[n] = idempotency.Event{ID: strconv.Itoa(n), Body: []byte(strconv.Itoa(version))}
		}
		_, err := idempotency.DoBatch(db, "batch", events, func(*gorm.DB, []idempotency.Event) error { return nil })
		fixture.RequireError(t, err, want)
	}
}
