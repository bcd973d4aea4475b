//go:build exhaustive

package tests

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
)

// Both the writer, after every 1,000 failures, and a sweep delete the oldest rows of a full table.
func TestFailuresTableKeepsTheNewest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		insertFailures(t, db, 1, store.MaxFailures)
		insertFailures(t, db, 2*store.MaxFailures, 2*store.MaxFailures+9)
		_, err := newSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		requireNoError(t, err)
		awaitFailureRows(t, db, "TRUE", store.MaxFailures)
		awaitFailureRows(t, db, "event_id LIKE '20000_'", 0)

		failBatch(t, db, 1000)
		// The writer may take 35 seconds to write and trim, and SQLite is slow under the race detector.
		eventuallyWithin(t, time.Minute, "the table is trimmed", func() bool { return len(logs.linesAt("warn")) > 0 })
		if logged := logs.linesAt("warn"); !strings.Contains(logged[0], "is full") || !strings.Contains(logged[0], "(1000 dropped)") {
			t.Errorf("got warnings %q, want one that 1000 rows of a full table were dropped", logged)
		}
		awaitFailureRows(t, db, "TRUE", store.MaxFailures)
		awaitFailureRows(t, db, "source = 'batch'", 1000)
	})
}

// Each failure is listed once, unless the server stalls for so long that its write times out. A warning then counts it.
func TestConcurrentFailuresAreAllListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, conns := range []int{16, 1} {
			logs := &logRecorder{}
			db := openDB(t, dbOptions{maxConns: conns, gorm: gorm.Config{Logger: logs}})
			// Only a warning says why failures were dropped.
			t.Cleanup(func() { t.Logf("warnings with %d connections: %q", conns, logs.linesAt("warn")) })
			pool, err := db.DB()
			requireNoError(t, err)
			pool.SetMaxIdleConns(conns)
			const failures = 600
			failFromWorkers(t, failures, func(n int) (*gorm.DB, string) { return db, strconv.Itoa(n) })
			eventually(t, "each failure is listed once, or its write has timed out", func() bool {
				listed := queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE times = 1")
				return listed > 0 && listed+countTimedOut(logs) >= failures // A write that timed out may still have succeeded.
			})
			awaitFailureRows(t, db, "times <> 1", 0)
		}
	})
}

func TestFailureWhoseWriteTimesOutIsLoggedAsDropped(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: logs}})
		requireProcessed(t, db, "dropped")
		unlock := lockFailuresTable(t, dsn)
		failWithMismatch(t, db, "dropped")
		eventually(t, "a warning counts the failure", func() bool { return countTimedOut(logs) == 1 })
		unlock()
		failDelivery(t, db, "listed", reasonError("declined"))
		awaitFailureRows(t, db, "event_id = 'listed'", 1)
	}, testdb.Server) // On SQLite, a write that meets a lock fails sooner, and is retried.
}

// countTimedOut returns the number of failures that were logged as dropped because their write had timed out.
func countTimedOut(logs *logRecorder) (total int) {
	const format = "warn idempotency: cannot record failed events (%d dropped): context deadline exceeded"
	for _, line := range logs.linesAt("warn") {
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
		db, trace := openTraced(t, dbOptions{maxConns: 1})
		failBatch(t, db, 2500)
		awaitFailureRows(t, db, "times = 1", 2500)
		if writes := trace.count("failure"); writes != 3 {
			t.Errorf("the failures took %d statements, want 3", writes)
		}
	})
}

// Failures are written and swept while deliveries of the same events succeed and fail.
func TestFailuresAndSweepsDoNotDisturbDeliveries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const events = 60
		logs := &logRecorder{}
		db := openDB(t, dbOptions{maxConns: 12, gorm: gorm.Config{Logger: logs}, config: idempotency.Config{Wait: longTimeout}})
		sweeper := newSweeper(t, db, idempotency.SweeperConfig{})
		var workers sync.WaitGroup
		for worker := range 4 {
			workers.Go(func() {
				for n := worker; n < events; n += 4 {
					failDelivery(t, db, strconv.Itoa(n), declinedError{})
					assertError(t, viaDo(db, strconv.Itoa(n), placeOrder("e")), nil)
					failDelivery(t, db, "never"+strconv.Itoa(n%5), declinedError{})
					_, err := sweeper.Sweep(t.Context())
					assertError(t, err, nil)
				}
			})
		}
		workers.Wait()
		assertOrderCount(t, db, "e", events)
		awaitFailureRows(t, db, fmt.Sprint("times = ", events/5), 5)
		if logged := logs.linesAt("warn"); len(logged) > 0 {
			t.Errorf("got warnings %q, want none", logged)
		}
	})
}

func TestResolvedFailuresDoNotReturnWhenKeysExpire(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		insertFailures(t, db, 1, store.FailureBatchSize+1)
		mustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
			SELECT source, event_id, '', last_at, last_at, last_at FROM idempotency_keys_failures`)
		report, err := newSweeper(t, db, idempotency.SweeperConfig{Pause: time.Millisecond}).Sweep(t.Context())
		requireNoError(t, err)
		if report.Deleted != store.FailureBatchSize+1 {
			t.Errorf("the sweep deleted %d keys, want all", report.Deleted)
		}
		assertListedFailures(t, db)
	})
}

// Calls return while the table is locked. Their failures are combined, and written when it is unlocked.
func TestQueuedFailuresOutliveTheirCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		synctest.Test(t, func(t *testing.T) {
			db, trace := openTraced(t, dbOptions{dsn: dsn, maxConns: 4})
			for n := range 8 {
				requireProcessed(t, db, strconv.Itoa(n))
			}
			unlock := lockFailuresTable(t, dsn)

			// The write waits in the driver, because the bubble's clock does not advance during a wait in the database.
			stalled, resume := context.WithCancel(t.Context())
			defer resume()
			trace.beforeEach(func(_ *pgx.Conn, statement string) {
				if stepOf(statement) == "failure" {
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
			awaitFailureRows(t, db, "times = 2", 8)
			if writes := trace.count("failure"); writes != 2 {
				t.Errorf("got %d statements, want one for the first failure and one for the queued ones", writes)
			}
		})
	})
}

// The bubble's clock does not advance during a statement, so only the database can end the write's wait.
func TestBlockedFailureWriteKeepsASingleConnectionUsable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		setTimeouts := perDatabase[string]{
			postgres: "SET lock_timeout = 50100",
			mysql:    "SET lock_wait_timeout = 50000, innodb_lock_wait_timeout = 100",
			sqlite:   "PRAGMA busy_timeout = 50100",
		}
		sumOfTimeouts := perDatabase[string]{
			postgres: "SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout'",
			mysql:    "SELECT @@lock_wait_timeout + @@innodb_lock_wait_timeout",
			sqlite:   "PRAGMA busy_timeout",
		}
		logs := &logRecorder{}
		dsn := testdb.Of(t).DSN(t)
		watchdog := time.After(40 * time.Second) // This is real time, and shorter than the session's own timeouts.
		synctest.Test(t, func(t *testing.T) {
			db := openDB(t, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: logs}})
			requireProcessed(t, db, "dropped")
			unlock := lockFailuresTable(t, dsn)
			requireNoError(t, db.Connection(func(conn *gorm.DB) error {
				conn = conn.Session(&gorm.Session{NewDB: true})
				mustExec(t, conn, setTimeouts.of(t))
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
				failDelivery(t, conn, "listed", reasonError("declined"))
				if sum := queryValue[int](t, conn, sumOfTimeouts.of(t)); sum != 50100 {
					t.Errorf("the session's lock timeouts add up to %d, want 50100", sum)
				}
				return nil
			}))
			assertListedFailures(t, db, "s listed 1: declined")
		})
		warnings := strings.Join(logs.linesAt("warn"), "\n")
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
		requireError(t, err, want)
	}
}
