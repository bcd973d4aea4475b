//go:build exhaustive

package tests

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// These tests inject a fault at every step, or at many random times.

// The connection is cut at each request of the protocol in turn, before or after the server receives it. This covers
// new events and duplicates, in standalone and joined calls. The call's result must be accurate, which means
// ErrOutcomeUnknown if COMMIT was in transit. After a redelivery, the event has been processed exactly once.
func TestConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, openFaulty := range faultyOpeners.of(t) {
			for _, joined := range []bool{false, true} {
				for _, duplicate := range []bool{false, true} {
					t.Run(fmt.Sprintf("%s, joined %t, duplicate %t", name, joined, duplicate), func(t *testing.T) {
						t.Parallel()
						dsn := testdb.Of(t).DSN(t)
						direct := openDB(t, dbOptions{dsn: dsn})
						db, proxy := openFaulty(t, dsn)
						run := func(step int32, fault faultproxy.Fault) (requests int32) {
							id := fmt.Sprint(step, fault)
							if duplicate {
								requireProcessed(t, direct, id)
							}
							var sent atomic.Int32
							var committing atomic.Bool
							proxy.Follow(func(sql string) faultproxy.Fault {
								if sent.Add(1) != step {
									return faultproxy.None
								}
								committing.Store(strings.EqualFold(sql, "commit"))
								return fault
							})
							deliver := func(db *gorm.DB) error {
								_, err := idempotency.Do(db, "s", id, nil, placeOrder(id), idempotency.WithWait(longTimeout))
								return err
							}
							begin := deliver
							if joined {
								begin = func(db *gorm.DB) error { return db.Transaction(deliver) }
							}
							err := begin(db)
							happened := countOrders(t, direct, id) == 1
							if err == nil && !happened {
								t.Errorf("request %d: got no error, but the order was not committed", step)
							}
							commitsEvent := !joined && !duplicate
							mayHaveCommitted := commitsEvent && (committing.Load() || happened)
							if mayHaveCommitted && err != nil && !errors.Is(err, idempotency.ErrOutcomeUnknown) {
								t.Errorf("request %d: got %v, want ErrOutcomeUnknown", step, err)
							}
							if err != nil && !idempotency.Retryable(err) {
								t.Errorf("request %d: got %v, want a retryable error", step, err)
							}
							requireNoError(t, deliver(direct))
							assertOrderCount(t, direct, id, 1)
							return sent.Load()
						}
						steps := run(0, faultproxy.None)
						if steps < 3 {
							t.Errorf("got %d requests, want at least 3", steps)
						}
						for step := int32(1); step <= steps; step++ {
							run(step, faultproxy.CutBefore)
							run(step, faultproxy.CutAfter)
						}
					})
				}
			}
		}
	}, testdb.Server)
}

// GitHub does not redeliver, so the endpoint retries. Wherever the database connection is cut, and however the handler
// writes, the event is processed exactly once.
func TestEndpointRetriesConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		insert := rawOrderInsert.of(t)
		for way, write := range map[string]func(db, tx *gorm.DB, id string) error{
			"tx": func(_, tx *gorm.DB, id string) error { return placeOrder(id)(tx) },
			"a store": func(db, tx *gorm.DB, id string) error {
				return globalHandle(db, tx).Transaction(func(tx *gorm.DB) error { return insertOrder(tx, id) })
			},
			"a row": func(_, tx *gorm.DB, id string) error {
				if testdb.Of(t).Has(testdb.MySQL) { // MySQL has no RETURNING.
					return errors.Join(tx.Exec(insert, id).Error, tx.Raw("SELECT LAST_INSERT_ID()").Row().Scan(new(int)))
				}
				return tx.Raw(insert+" RETURNING id", id).Row().Scan(new(int))
			},
			"a job queue": func(_, tx *gorm.DB, id string) error {
				plain, err := idempotency.Tx(tx)
				if err == nil {
					_, err = plain.ExecContext(tx.Statement.Context, insert, id)
				}
				return err
			},
			"a nested call": func(_, tx *gorm.DB, id string) error {
				_, err := idempotency.Do(tx, "inner", id, nil, placeOrder(id))
				return err
			},
		} {
			for name, openFaulty := range faultyOpeners.of(t) {
				t.Run(way+", "+name, func(t *testing.T) {
					t.Parallel()
					dsn := testdb.Of(t).DSN(t)
					direct := openDB(t, dbOptions{dsn: dsn})
					db, proxy := openFaulty(t, dsn)
					reached := true
					for step := int32(1); reached; step++ {
						for _, fault := range []faultproxy.Fault{faultproxy.CutBefore, faultproxy.CutAfter} {
							var sent atomic.Int32
							var cut atomic.Value
							proxy.Follow(func(sql string) faultproxy.Fault {
								if sql == faultproxy.Cancel || sent.Add(1) != step {
									return faultproxy.None
								}
								cut.Store(sql)
								return fault
							})
							id := fmt.Sprint(step, "-", fault)
							status := deliverFromGitHub(db, id, func(tx *gorm.DB) error { return write(db, tx, id) })
							if got := countOrders(t, direct, id); status/100 != 2 || got != 1 {
								t.Errorf("cut at %.40q: got status %d and %d orders, want 2xx and 1", cut.Load(), status, got)
							}
							reached = cut.Load() != nil
						}
					}
				})
			}
		}
	}, testdb.Server)
}

// With asynchronous commits, a server crash can lose recently acknowledged transactions. The key and the handler's
// writes are then lost together, so a redelivery reprocesses the event.
func TestServerCrashLosesKeyAndEffectTogether(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		startServer := perDatabase[func(*testing.T) (string, func())]{
			postgres: startCrashablePostgres,
			mysql:    startCrashableMySQL,
		}
		dsn, crash := startServer.of(t)(t)
		db := openDB(t, dbOptions{dsn: dsn})
		requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		mustExec(t, db, perDatabase[string]{postgres: "CHECKPOINT", mysql: "FLUSH ENGINE LOGS"}.of(t))
		const events = 20
		for i := range events {
			requireProcessed(t, db, fmt.Sprintf("evt%d", i))
		}
		crash()
		db = openDB(t, dbOptions{dsn: dsn})
		for i := range events {
			id := fmt.Sprintf("evt%d", i)
			before := countOrders(t, db, id)
			result, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
			if err != nil || result.Replayed != (before == 1) {
				t.Errorf("%s: with %d orders after the crash, got %+v, %v; want a replay only if the order survived",
					id, before, result, err)
			}
			assertOrderCount(t, db, id, 1)
		}
	}, testdb.Server)
}

// startCrashablePostgres starts a server with asynchronous commits. crash returns once the server has recovered.
func startCrashablePostgres(t *testing.T) (dsn string, crash func()) {
	server := testpg.Start(t, map[string]string{
		"synchronous_commit":  "off",
		"wal_writer_delay":    "10s",
		"restart_after_crash": "on",
	})
	return server.DSN("postgres"), func() {
		db := openDB(t, dbOptions{dsn: server.DSN("postgres")})
		bystander, err := pgx.Connect(t.Context(), server.DSN("postgres"))
		requireNoError(t, err)
		// When a backend dies, the server recovers from its WAL. It accepts connections until all other backends have
		// exited.
		requireNoError(t, syscall.Kill(queryValue[int](t, db, "SELECT pg_backend_pid()"), syscall.SIGKILL))
		eventually(t, "the server terminates the other backends", func() bool { return bystander.Ping(t.Context()) != nil })
		eventually(t, "the server has recovered", func() bool {
			conn, err := pgx.Connect(t.Context(), server.DSN("postgres"))
			return err == nil && conn.Close(t.Context()) == nil
		})
	}
}

// startCrashableMySQL is startCrashablePostgres for MySQL and MariaDB.
func startCrashableMySQL(t *testing.T) (dsn string, crash func()) {
	server, err := mysqlserver.Start("--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin")
	requireNoError(t, err)
	t.Cleanup(func() { assertNoError(t, server.Stop()) })
	dsn, err = server.Create()
	requireNoError(t, err)
	return dsn, func() { requireNoError(t, server.Crash()) }
}

// At whatever point its context is cancelled, a delivery returns context.Canceled and leaves nothing behind.
func TestCancelledDeliveryRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for id, run := range map[string]struct {
			// If handler is nil, a timer cancels the context while the delivery waits.
			handler func(tx *gorm.DB, cancel func()) error
			joined  bool
		}{
			"held":                 {}, // Waits for another process.
			"held in this process": {}, // Waits in the in-process queue.
			"blocked":              {}, // Waits in the server, for a transaction that does not use this library.
			"seen by the handler": {handler: func(tx *gorm.DB, cancel func()) error {
				cancel()
				return writeOrder(tx)
			}},
			"unseen by the handler": {handler: func(tx *gorm.DB, cancel func()) error {
				defer cancel()
				return writeOrder(tx)
			}},
			"replaced by another error": {handler: func(_ *gorm.DB, cancel func()) error {
				cancel()
				return errRollback
			}},
			"joined": {
				handler: func(tx *gorm.DB, cancel func()) error {
					defer cancel()
					return writeOrder(tx)
				},
				joined: true, // The caller's transaction has a different context.
			},
		} {
			t.Run(id, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				db := openDB(t, dbOptions{dsn: withShortBusyTimeout(dsn), maxConns: 4})
				other := openDB(t, dbOptions{dsn: dsn})
				t.Cleanup(func() { requirePoolIdle(t, db) }) // Runs after the holder has ended.
				switch id {
				case "held":
					holdKey(t, other, "s", id, nil)
				case "held in this process":
					holdKey(t, db, "s", id, nil)
				case "blocked":
					foreign := other.Begin()
					defer foreign.Rollback()
					mustExec(t, foreign, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at)
						VALUES ('s', 'blocked', 'x', CURRENT_TIMESTAMP)`)
				}
				for range 30 {
					ctx, cancel := context.WithCancel(t.Context())
					if run.handler == nil {
						time.AfterFunc(rand.N(3*time.Millisecond), cancel)
					}
					deliver := func(db *gorm.DB) error {
						_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, func(tx *gorm.DB) error {
							return run.handler(tx, cancel)
						}, idempotency.WithWait(longTimeout))
						if !errors.Is(err, context.Canceled) || errors.Is(err, idempotency.ErrInFlight) {
							t.Errorf("%s: got %v, want context.Canceled and not ErrInFlight", id, err)
						}
						return nil
					}
					if run.joined {
						requireNoError(t, other.Transaction(deliver))
					} else {
						_ = deliver(db)
					}
					cancel()
					assertNoKey(t, other, "s", id)
				}
				assertOrderCount(t, other, "e", 0)
			})
		}
	})
}

// If a write is interrupted by its context and returns an error, either the write is rolled back or the delivery fails.
func TestInterruptedWriteMatchesItsReportedOutcome(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for n := range 150 {
			id := fmt.Sprint(n)
			write := func(tx *gorm.DB) error { return tx.Create(&order{Event: id}).Error }
			var succeeded int64
			_, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				countOrders(t, db, id) // Sets a savepoint.
				for i := range 4 {
					ctx, cancel := context.WithTimeout(tx.Statement.Context, time.Duration(n*8)*time.Microsecond)
					db := db.WithContext(ctx)
					var err error
					if i%2 == 0 {
						err = write(db)
					} else {
						err = db.Transaction(write)
					}
					if err == nil {
						succeeded++
					}
					cancel()
				}
				return nil
			})
			if err == nil {
				assertOrderCount(t, db, id, succeeded)
			}
		}
	})
}

func TestToolsTreatAddLikeAnyWrite(t *testing.T) {
	t.Parallel()
	mail := func(event int) inbox.Message {
		return inbox.Message{Source: "mail", ID: fmt.Sprint(event), Body: []byte{0, 0xff}}
	}
	inside := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(tx *gorm.DB) error { return in.Add(tx, mail(event)) })
		}
	}
	afterCommit := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			result, err := idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(*gorm.DB) error { return nil })
			if err != nil || result.Replayed {
				return result, err
			}
			return result, in.Add(db, mail(event))
		}
	}
	opts := []gormtest.Option{gormtest.WithEvents(3), gormtest.WithTimeout(2 * time.Minute)}

	testdb.Each(t, func(t *testing.T) {
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.Hammer(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.CrashPoints(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.CrashPoints(t, db, afterCommit(in), opts...)
		},
			"rows changed in event_keys_inbox outside the handler's transaction")
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.RequireSingleConn(t, gormtest.Record(t, db).DB(), func(db *gorm.DB) error {
				_, err := inside(in)(t.Context(), db, 1)
				return err
			}, opts...)
		})
	})
}

// A cancellation between storing the response and the end of the commit keeps the delivery atomic. The outcome is
// unknown only if COMMIT was already in transit.
func TestCancellationDuringCommitIsAtomic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		completed := func() {}
		db, trace := openTraced(t, dbOptions{
			dsn: dsn,
			gorm: gorm.Config{Logger: stepLogger{
				Interface: logger.Discard,
				afterStep: func(step string) {
					if step == "complete" {
						completed()
					}
				},
			}},
		})
		other := openDB(t, dbOptions{dsn: dsn})
		for round := range 3 * 50 {
			id := fmt.Sprintf("e%d", round)
			ctx, cancel := context.WithCancel(t.Context())
			completed = func() {}
			trace.beforeEach(nil)
			switch round % 3 {
			case 0:
				completed = cancel
			case 1:
				completed = func() { time.AfterFunc(rand.N(2*time.Millisecond), cancel) }
			case 2:
				trace.beforeStep("commit", func(*pgx.Conn) { cancel() })
			}
			_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, placeOrder(id))
			cancel()
			// Use one statement, because the server may still be committing.
			rows := queryValue[int](t, other, `SELECT (SELECT count(*) FROM idempotency_keys WHERE event_id = ?) +
				(SELECT count(*) FROM orders WHERE event = ?)`, id, id)
			unknown := errors.Is(err, idempotency.ErrOutcomeUnknown)
			committed := rows == 2 && (err == nil || unknown)
			rolledBack := rows == 0 && err != nil
			if !committed && !rolledBack {
				t.Errorf("round %d: got %d rows and error %v, want both rows or neither, consistent with the error",
					round, rows, err)
			}
			if err != nil && !errors.Is(err, context.Canceled) {
				t.Errorf("round %d: got %v, want nil or context.Canceled", round, err)
			}
			cancelledBeforeCommit := round%3 == 0
			if cancelledBeforeCommit && (err == nil || unknown) {
				t.Errorf("round %d: got %v, want a rollback with a known outcome", round, err)
			}
			_, err = idempotency.Do(other, "s", id, nil, placeOrder(id), idempotency.WithWait(longTimeout))
			requireNoError(t, err)
			assertOrderCount(t, other, id, 1)
		}
		requirePoolIdle(t, db)
	})
}
