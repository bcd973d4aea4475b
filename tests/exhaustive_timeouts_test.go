//go:build exhaustive

package tests

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// These tests wait for real timeouts.

// eachEntryPointConcurrently is eachEntryPoint for tests that mostly sleep. It overlaps them regardless of -parallel.
func eachEntryPointConcurrently(t *testing.T, test func(t *testing.T, enter entryPoint), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		var subtests sync.WaitGroup
		for name, enter := range entryPoints {
			subtests.Go(func() { t.Run(name, func(t *testing.T) { test(t, enter) }) })
		}
		subtests.Wait()
	}, needs...)
}

// The handler holds the only connection and a mutex, and waits for a worker that needs both.
func TestHandlerTimeoutBreaksADeadlock(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{maxConns: 1, config: withHandlerTimeout})}
		blocked := make(chan struct{})
		worked := make(chan struct{})
		go func() {
			defer close(worked)
			<-blocked
			assertNoError(t, store.credit(t.Context()))
		}()
		err := enter(store.db, "e", func(tx *gorm.DB) error {
			_ = store.credit(tx.Statement.Context)
			close(blocked)
			requireClosed(t, worked, "the worker gets the connection")
			if writeOrder(globalHandle(store.db, tx)) == nil {
				t.Error("a write succeeded after the timeout")
			}
			return nil
		})
		requireFailure(t, err, idempotency.ErrHandlerTimeout)
		if idempotency.Transient(err) || !idempotency.Retryable(err) {
			t.Errorf("got %v, want an error that is retryable but not transient", err)
		}
		assertBalance(t, store.db, 1, 1)
		assertOrderCount(t, store.db, "e", 0)
		assertKeyCount(t, store.db, "s", 0)
	})
}

func TestHandlerTimeoutInterruptsStatementsWithoutItsContext(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter entryPoint) {
		db, _ := openLockedWallet(t, dbOptions{config: withHandlerTimeout})
		requireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			err := creditWallet(tx.WithContext(context.Background()), 1)
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the statement returned %v, want DeadlineExceeded", err)
			}
			return err
		}), idempotency.ErrHandlerTimeout)
		requirePoolIdle(t, db)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestHandlerTimeoutFailsOneEventOfBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: withHandlerTimeout})
		events := descendingEvents(3)
		results, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, events[0]) {
				<-tx.Statement.Context.Done()
			}
			return placeOrders(tx, fresh)
		}, idempotency.WithWait(longTimeout))
		requireError(t, err, idempotency.ErrHandlerTimeout)
		assertOutcomes(t, results, "failed new new")
		requireAppliedInOrder(t, db, slices.Delete(events, 0, 1))
	})
}

// lockKeyTable keeps all other sessions from claiming a key, until unlock is called.
func lockKeyTable(t *testing.T, db *gorm.DB) (unlock func()) {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	conn, err := pool.Conn(t.Context())
	requireNoError(t, err)
	lock := perDatabase[string]{
		postgres: "BEGIN; LOCK TABLE idempotency_keys IN SHARE MODE",
		mysql:    "LOCK TABLES idempotency_keys WRITE",
		sqlite:   "BEGIN IMMEDIATE",
	}
	_, err = conn.ExecContext(t.Context(), lock.of(t))
	requireNoError(t, err)
	unlock = sync.OnceFunc(func() {
		release := perDatabase[string]{postgres: "ROLLBACK", mysql: "UNLOCK TABLES", sqlite: "ROLLBACK"}
		_, err := conn.ExecContext(context.Background(), release.of(t))
		assertNoError(t, errors.Join(err, conn.Close()))
	})
	t.Cleanup(unlock)
	return unlock
}

// The lock stands for maintenance that takes longer than one claim waits, but not as long as GitHub does.
func TestEndpointOutlastsALockedKeyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{dsn: withShortBusyTimeout(testdb.Of(t).DSN(t))})
		defer time.AfterFunc(7*time.Second, lockKeyTable(t, db)).Stop()
		var requests sync.WaitGroup
		for name, enter := range map[string]entryPoint{"Handler": viaRetryingHandler, "EventID": entryPoints["EventID"]} {
			requests.Go(func() { assertNoError(t, enter(db, name, writeOrder)) })
		}
		requests.Wait()
		assertOrderCount(t, db, "e", 2)
	})
}

// The calls run concurrently, because each of them blocks for five seconds.
func TestBlockedClaimIsCancelled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		observe := func(_ context.Context, o idempotency.Observation) {
			if o.Err != nil && o.Kind != idempotency.InFlight && o.Kind != idempotency.Postponed {
				t.Errorf("%s: got the kind %s, want in flight", o.EventID, o.Kind)
			}
		}
		open := func(dialector gorm.Dialector) *gorm.DB {
			return withHangLimit(t, openDB(t, dbOptions{dialector: dialector, config: idempotency.Config{Observe: observe}}))
		}
		db := open(postgres.Open(dsn))
		handles := map[string]*gorm.DB{"plain": db, "pipelined": open(pipeline.Open(dsn))}
		holder := holdWithoutLocks(t, db, "patient", "plain", "plain batch", "plain ordered", "pipelined", "pipelined batch", "pipelined ordered")
		patient := startOrderCall(db, "patient", idempotency.WithWait(longTimeout))
		awaitBlockedSessions(t, db, 1)

		page := httptest.NewRecorder()
		tickets.Handler(db).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/?source=s&id=patient", nil))
		if want := fmt.Sprint("blocked by backend ", sessionID(t, holder)); !strings.Contains(page.Body.String(), want) {
			t.Errorf("got a page without %q, which is the real holder:\n%s", want, page.Body)
		}

		var calls sync.WaitGroup
		for name, handle := range handles {
			calls.Go(func() {
				_, err := idempotency.Do(handle, "s", name, nil, mustNotRun(t), idempotency.WithWait(0))
				assertError(t, err, idempotency.ErrInFlight)
			})
			for id, order := range map[string]idempotency.Option{name + " batch": {}, name + " ordered": idempotency.WithStrictOrder()} {
				calls.Go(func() {
					events := []idempotency.Event{{ID: "before " + id}, {ID: id}}
					results, err := idempotency.DoBatch(handle, "s", events, placeOrders, order)
					assertError(t, err, idempotency.ErrInFlight)
					for i, result := range results {
						if decision := idempotency.Decide(result.Err); decision != idempotency.Pause {
							t.Errorf("%s: got the decision %s, want pause", events[i].ID, decision)
						}
					}
				})
			}
		}
		calls.Wait()
		awaitBlockedSessions(t, db, 1) // The server has ended all claims but the one with a long wait.

		// No holder may exist, as when the table is locked, so the event must be listed until it is processed.
		const listed = "SELECT count(*) FROM idempotency_keys_failures WHERE event_id = 'plain' AND reason LIKE '%claim was blocked%'"
		eventually(t, "the event is listed as failed", func() bool { return queryValue[int](t, db, listed) == 1 })

		requireNoError(t, holder.Commit().Error)
		if result, err := patient.wait(t); err != nil || !result.Replayed {
			t.Errorf("got %+v, %v after a long wait; want a replay", result, err)
		}
		for name, handle := range handles {
			requireReplay(t, handle, name)
			requireProcessed(t, handle, "before "+name+" batch")
		}
	}, testdb.PostgreSQL)
}

func TestEndpointLogsTheBlockedClaimThatItGivesUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		lockKeyTable(t, openDB(t, dbOptions{dsn: dsn}))
		var requests sync.WaitGroup
		for _, name := range []string{"Handler", "EventID", "IdempotencyKey"} {
			ctx, leave := context.WithCancel(t.Context())
			logs := &logRecorder{}
			leaveAfterOneAttempt := idempotency.Config{Observe: func(context.Context, idempotency.Observation) { leave() }}
			db := openDB(t, dbOptions{dsn: dsn, config: leaveAfterOneAttempt, gorm: gorm.Config{Logger: logs}})
			requests.Go(func() {
				assertError(t, entryPoints[name](db.WithContext(ctx), name, mustNotRun(t)), errNotAcknowledged)
				if lines := logs.linesAt("warn webhook:", "error webhook:"); len(lines) != 1 || !strings.Contains(lines[0], "claim was blocked") {
					t.Errorf("%s: got the log %q, want the blocked claim", name, lines)
				}
			})
		}
		requests.Wait()
	}, testdb.PostgreSQL)
}

func TestLongWaitForAMutexIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		maxConns := perDatabase[int]{postgres: 1, mysql: 1}.of(t)
		db := openDB(t, dbOptions{maxConns: maxConns, gorm: gorm.Config{Logger: logs}})
		var mu sync.Mutex
		mu.Lock()
		call := startCall(db, "s", "e", nil, func(tx *gorm.DB) error {
			defer idempotency.Lock(tx.Statement.Context, &mu)()
			return nil
		})
		eventually(t, "the wait is logged with its line and its fix", func() bool {
			return slices.ContainsFunc(logs.linesAt("error"), func(line string) bool {
				return strings.Contains(line, "exhaustive_timeouts_test.go:") && strings.Contains(line, "lock the mutex before the delivery")
			})
		})
		mu.Unlock()
		_, err := call.wait(t)
		requireNoError(t, err)
	})
}

func TestIgnoredStatementTimeoutRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openLockedWallet(t, dbOptions{})
		requireSQLState(t, viaDo(db, "e", func(tx *gorm.DB) error {
			mustExec(t, tx, "SET LOCAL statement_timeout = '2s'") // It also applies to the statements before the write.
			_ = creditWallet(globalHandle(db, tx), 1)
			return nil
		}), "57014")
		assertNoKey(t, db, "s", "e")
	}, testdb.PostgreSQL)
}

func TestWaitForTheWriterRestartsAfterWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := openLockedWallet(t, dbOptions{})
		mustExec(t, db, "PRAGMA busy_timeout = 0")
		const wait = 2 * time.Second
		_, err := idempotency.Do(db, "s", "e", nil, writeOrder, idempotency.WithWait(wait), idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(wait)
			time.AfterFunc(50*time.Millisecond, commit)
			return nil
		}))
		requireNoError(t, err)
	}, testdb.SQLite)
}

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
		db := openDB(t, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: logs}})
		requireProcessed(t, db, "dropped")
		unlock := lockFailuresTable(t, dsn)
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			mustExec(t, conn, setTimeouts.of(t))
			failWithMismatch(t, conn, "dropped")
			unlock()
			failDelivery(t, conn, "listed", reasonError("declined"))
			if sum := queryValue[int](t, conn, sumOfTimeouts.of(t)); sum != 50100 {
				t.Errorf("the session's lock timeouts add up to %d, want 50100", sum)
			}
			return nil
		}))
		assertListedFailures(t, db, "s listed 1: declined")
		warnings := strings.Join(logs.linesAt("warn"), "\n")
		if !strings.Contains(warnings, "(1 dropped)") || !strings.Contains(strings.ToLower(warnings), "lock") {
			t.Errorf("got warnings %q, want one about the dropped failure and the lock", warnings)
		}
	})
}

// A frozen process with an open connection holds its key until the session's idle timeout, because the server cannot
// distinguish it from a slow handler. When the process resumes, its commit fails.
func TestFrozenProcessLosesItsKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		if dsn := os.Getenv(childDSNEnv); dsn != "" {
			db := openDB(t, dbOptions{dsn: dsn})
			result, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				// The timeout is set last, so that it cannot end the session before the key is held.
				setIdleTimeout := perDatabase[string]{
					postgres: "SET idle_in_transaction_session_timeout = '1s'",
					mysql:    "SET wait_timeout = 2",
				}
				requireNoError(t, placeOrder("evt")(tx))
				requireNoError(t, tx.Exec(setIdleTimeout.of(t)).Error)
				reportToParent("holding")
				_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
				return nil
			})
			reportToParent(fmt.Sprint(result != nil || err == nil))
			return
		}
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn})
		c := spawnChild(t, dsn, "")
		c.readLine()
		c.signal(syscall.SIGSTOP)
		result, err := idempotency.Do(db, "s", "evt", nil, placeOrder("evt"), idempotency.WithWait(longTimeout))
		if err != nil || result.Replayed {
			t.Errorf("after the timeout: got %+v, %v; want the event to be processed", result, err)
		}
		c.signal(syscall.SIGCONT)
		_, err = io.WriteString(c.stdin, "go\n")
		requireNoError(t, err)
		if c.readLine() != "false" {
			t.Error("the frozen process got a result, want an error")
		}
		assertOrderCount(t, db, "evt", 1)
	}, testdb.Server)
}

// The client has dropped the connection, but the server holds the keys until the statement ends.
func TestBatchWaitsForItsInterruptedTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		slow := "DO SLEEP(1)"
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			slow = "DO $$ BEGIN PERFORM pg_sleep(1); EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(1); END $$"
		}
		db := openDB(t, dbOptions{})
		events := numberedEvents(4)
		calls := 0
		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			calls++
			switch calls {
			case 1:
				return errRollback
			case 2:
				ctx, cancel := context.WithTimeout(tx.Statement.Context, 100*time.Millisecond)
				defer cancel()
				return errors.Join(tx.WithContext(ctx).Exec(slow).Error, errRollback)
			}
			return placeOrders(tx, fresh)
		}, idempotency.WithWait(longTimeout))
		requireNoError(t, err)
		requireAppliedInOrder(t, db, events)
	}, testdb.RowLocks)
}

// Calls return while the table is locked. Their failures are combined, and written when it is unlocked.
func TestQueuedFailuresOutliveTheirCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn, maxConns: 4})
		for n := range 8 {
			requireProcessed(t, db, strconv.Itoa(n))
		}
		unlock := lockFailuresTable(t, dsn)
		began := time.Now()
		var calls sync.WaitGroup
		for n := range 16 {
			calls.Go(func() { failWithMismatch(t, db, strconv.Itoa(n%8)) })
		}
		calls.Wait()
		if took := time.Since(began); took < time.Second && testdb.Of(t).Has(testdb.Server) {
			t.Errorf("the calls waited %v for their failures to be written, want a second", took)
		}
		unlock()
		awaitFailureRows(t, db, "times = 2", 8)
		if !testdb.Of(t).Has(testdb.PostgreSQL) {
			return
		}
		if writes := queryValue[int64](t, db, "SELECT count(DISTINCT xmin::text) FROM idempotency_keys_failures"); writes != 1 {
			t.Errorf("the queued failures took %d statements, want 1", writes)
		}
	})
}

// One slow event must not use up the attempts of the others.
func TestDecideDoesNotCountABatchThatWasNotBisected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		results, _ := idempotency.DoBatch(db.WithContext(ctx), "s", eventsOf("a", "slow"), func(*gorm.DB, []idempotency.Event) error {
			<-ctx.Done()
			return ctx.Err()
		})
		assertDecision(t, results[0].Err, idempotency.Pause)
	})
}

func TestLockTimeoutCommitsOnlyAfterRetry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, credit := range recoverableCredits {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db, commit := openWithLockTimeout(t)
				err := viaDo(db, "e", func(tx *gorm.DB) error {
					_ = credit(db, tx)
					return nil
				})
				if !idempotency.Transient(err) {
					t.Fatalf("without a retry: got %v, want a transient error", err)
				}
				requireNoError(t, viaDo(db, "e", func(tx *gorm.DB) error {
					if credit(db, tx) == nil {
						t.Error("the first attempt succeeded, want a lock timeout")
					}
					commit()
					return credit(db, tx)
				}))
				assertBalance(t, db, 1, 101)
			})
		}
	}, testdb.RowLocks)
}

// recoverableCredits add 1 to wallet 1, in ways that leave the transaction usable after an error.
var recoverableCredits = map[string]func(db, tx *gorm.DB) error{
	"global handle": func(db, tx *gorm.DB) error { return creditWallet(globalHandle(db, tx), 1) },
	"savepoint": func(_, tx *gorm.DB) error {
		return tx.Transaction(func(tx *gorm.DB) error { return creditWallet(tx, 1) })
	},
	"locking read": func(db, tx *gorm.DB) error {
		return globalHandle(db, tx).Transaction(func(tx *gorm.DB) error {
			if err := tx.Clauses(forUpdate).Take(&wallet{}, 1).Error; err != nil {
				return err
			}
			return creditWallet(tx, 1)
		})
	},
	"without GORM": func(db, tx *gorm.DB) error {
		_, err := db.ConnPool.ExecContext(tx.Statement.Context, "UPDATE wallets SET balance = balance + 1 WHERE id = 1")
		return err
	},
	"inner delivery": func(_, tx *gorm.DB) error {
		return viaDo(tx, "inner", func(tx *gorm.DB) error { return creditWallet(tx, 1) })
	},
}
