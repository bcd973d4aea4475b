//go:build exhaustive

package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// These tests repeat a rare case through every entry point.

func TestLockCycleFailsOneDelivery(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.RowLocks)
	type transfer func(ctx context.Context, s *accountStore, from, to int, meet func()) error
	for name, run := range map[string]transfer{
		"one mutex at a time": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			err := s.credit(ctx, from)
			meet()
			return errors.Join(err, s.credit(ctx, to))
		},
		"on a goroutine that ignores errors": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			return onGoroutine(func() error {
				_ = s.credit(ctx, from)
				meet()
				defer idempotency.Lock(ctx, &s.mu[to])() // It must stay reentrant after the rollback.
				_ = s.credit(ctx, to)
				return nil
			})
		},
		"both mutexes, without defer": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			unlock := idempotency.Lock(ctx, &s.mu[from])
			meet()
			err := errors.Join(s.credit(ctx, from), s.credit(ctx, to))
			unlock()
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
				store := &accountStore{db: openWallets(t, dbOptions{})}
				meet := rendezvous()
				deliver := func(i int) error {
					return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error { return run(tx.Statement.Context, store, 1+i, 2-i, meet) })
				}
				var failures atomic.Int32
				requireNoError(t, runConcurrently(2, func(i int) error {
					if err := deliver(i); err != nil {
						assertLockCycle(t, err)
						failures.Add(1)
					}
					return nil
				}))
				if got := failures.Load(); got != 1 {
					t.Errorf("%d deliveries failed, want 1", got)
				}
				assertBalance(t, store.db, 1, 1)
				requireNoError(t, errors.Join(deliver(0), deliver(1)))
				assertBalance(t, store.db, 1, 2)
				assertBalance(t, store.db, 2, 2)
			}, testdb.RowLocks)
		})
	}
}

// With one connection, deliveries must take the mutex before the connection, as other code does.
func TestLockAroundTheDeliveryKeepsLockOrder(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{maxConns: 1})}
		requireNoError(t, runConcurrently(20, func(i int) error {
			if i%2 == 0 {
				return store.credit(t.Context())
			}
			defer idempotency.Lock(t.Context(), &store.mu)()
			return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error { return store.credit(tx.Statement.Context) })
		}))
		assertBalance(t, store.db, 1, 20)
	})
}

func TestLockLosesNoUpdateToAnOldSnapshot(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db, commit := openRepeatableRead(t, dbOptions{config: idempotency.Config{Isolation: idempotency.ConnectionIsolation}})
		store := &walletStore{db: db}
		commit = sync.OnceFunc(commit)
		handler := func(tx *gorm.DB) error {
			assertBalance(t, tx, 2, 0)
			commit()
			return store.credit(tx.Statement.Context)
		}
		if enter(db, "e", handler) != nil { // PostgreSQL reports a serialization failure.
			requireNoError(t, enter(db, "e", handler))
		}
		assertBalance(t, db, 1, 101)
	}, testdb.RowLocks)
}

// The handler writes through tx, so the mutex must be held until the commit, whichever context Lock is given.
func TestLockFindsAContextOnlyHandlerByItsGoroutine(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{config: idempotency.Config{ContextOnly: true}})}
		caller := withTraceID(t.Context())
		requireNoError(t, enter(store.db.WithContext(caller), "e", func(tx *gorm.DB) error {
			unlock := idempotency.Lock(caller, &store.mu)
			err := creditWallet(tx, 1)
			unlock()
			if store.unlocked() {
				t.Error("the mutex is unlocked before the transaction has ended")
			}
			return err
		}))
		eventually(t, "the mutex is unlocked", store.unlocked)
		assertBalance(t, store.db, 1, 1)
	})
}

func TestEscapedWriteIsLoggedThroughEveryEntryPoint(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db, _, logs := openLogged(t, idempotency.Config{ContextOnly: true})
		caller := withTraceID(t.Context())
		var warning string
		requireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			return onGoroutine(func() error {
				warning = writeHere(db.WithContext(withTraceID(caller)))
				return errRollback
			})
		}), errRollback)
		assertWarnings(t, logs, warning)
	})
}

func TestGoroutineWithASiblingSpanJoins(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		if strings.HasSuffix(t.Name(), "/Handler") {
			enter = viaRetryingHandler // The usual one cancels its own copy of the context.
		}
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		request := t.Context()
		for _, result := range []error{errRollback, nil} {
			err := enter(db.WithContext(withTraceID(request)), "e", func(*gorm.DB) error {
				assertNoError(t, onGoroutine(func() error { return writeOrder(db.WithContext(withTraceID(request))) }))
				return result
			})
			requireFailure(t, err, result)
		}
		assertOrderCount(t, db, "e", 1)
		assertWarnings(t, logs, "if they are the handler's work, give them its context")
	}, testdb.GoroutineFallback)
}

// The application's context has a custom type and no values. The tracer's value must not make it look unrelated.
func TestTracedGoroutineWithACustomContextJoins(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		requireNoError(t, db.Callback().Create().Before("idempotency:handler:begin").Register("tracer", startSpan))
		requireNoError(t, db.Callback().Raw().Before("idempotency:handler").Register("tracer", startSpan))
		application := &frameworkContext{Context: context.Background()}
		requireFailure(t, enter(db.WithContext(withTraceID(application)), "e", func(*gorm.DB) error {
			for _, name := range []string{"Create", "Exec"} {
				requireNoError(t, onGoroutine(func() error { return lateWrites[name](db.WithContext(application)) }))
			}
			return errRollback
		}), errRollback)
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// The span's value must not make a context that derives from the caller's look like that of another request.
func TestTraceDoesNotChangeWhichStatementsJoin(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{config: new(spanRecorder).config()})
		caller := withTraceID(t.Context())
		requireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			write := func() error { return writeOrder(db.WithContext(withTraceID(caller))) }
			return errors.Join(write(), onGoroutine(write), errRollback)
		}), errRollback)
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestRetryOfAnExpiredNestedTransactionCommits(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) (err error) {
			for _, timeout := range []time.Duration{0, longTimeout} {
				ctx, cancel := context.WithTimeout(tx.Statement.Context, timeout)
				err = tx.WithContext(ctx).Transaction(writeOrder)
				cancel()
			}
			return err
		}))
		assertOrderCount(t, db, "e", 1)
	})
}

func TestCancelledWriteAndExpiredReadCommit(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			cancelled, cancel := context.WithCancel(tx.Statement.Context)
			cancel()
			requireError(t, writeOrder(db.WithContext(cancelled)), context.Canceled)
			expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
			defer cancel()
			requireError(t, db.WithContext(expired).Find(&[]order{}).Error, context.DeadlineExceeded)
			return writeOrder(db)
		}))
		assertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// The outer handler would commit the write without the inner event's key, and the redelivery would repeat it.
func TestGoroutineOfAFailedInnerDeliveryIsRejectedOnce(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		for name, lateWrite := range lateWrites {
			requireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				w := workerOfFailedDelivery(t, tx)
				requireNoError(t, w.run(readInTransaction, db))
				assertRejectedFor(t, w.run(lateWrite, db), "inner")
				assertOrderCount(t, tx, "e", 0)

				// It may be a shared worker, so its later writes belong to the outer handler.
				requireNoError(t, w.run(lateWrite, db))
				assertOrderCount(t, tx, "e", 1)
				return errRollback
			}), errRollback)
			assertOrderCount(t, db, "e", 0)
		}
	}, testdb.GoroutineFallback)
}

// The transaction outlives the handler, so its writes and its commit arrive after the rollback.
func TestOpenTransactionOfAFailedInnerDeliveryCannotCommit(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "outer", func(tx *gorm.DB) error {
			var retained *gorm.DB
			requireError(t, viaDo(tx, "inner", func(*gorm.DB) error {
				requireNoError(t, onGoroutine(func() error {
					retained = db.Begin()
					return writeOrder(retained)
				}))
				return errRollback
			}), errRollback)
			assertRejectedFor(t, writeOrder(retained), "inner")
			assertRejectedFor(t, retained.Commit().Error, "inner")
			return insertOrder(tx, "outer")
		}))
		assertOrderCount(t, db, "e", 0)
		assertOrderCount(t, db, "outer", 1)
	}, testdb.GoroutineFallback)
}

// The *sql.Tx has a pool of its own, whose goroutine would otherwise never exit.
func TestTxOfAnInnerTransactionEndsWithIt(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(*gorm.DB) error {
			var raw *sql.Tx
			if err := db.Transaction(func(tx *gorm.DB) (err error) {
				raw, err = idempotency.Tx(tx)
				return err
			}); err != nil {
				return err
			}
			_, err := raw.ExecContext(t.Context(), "SELECT 1")
			requireError(t, err, sql.ErrTxDone)
			return nil
		}))
	})
}

func TestFailedInnerHandlerCannotActOnTheOuterOne(t *testing.T) {
	t.Parallel()
	calls := []func(*gorm.DB) error{
		func(db *gorm.DB) error { return idempotency.Respond(db, 201, "inner") },
		func(db *gorm.DB) error { return idempotency.AfterCommit(db, func(context.Context) {}) },
		getTx,
	}
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		for name, handle := range handlerHandles() {
			requireNoError(t, enter(db, name, func(outer *gorm.DB) error {
				for _, call := range calls {
					var w worker
					var late *gorm.DB
					requireError(t, viaDo(outer, "inner", func(tx *gorm.DB) error {
						w = startWorker(t)
						late = handle(db, tx)
						return errRollback
					}), errRollback)
					requireError(t, w.run(call, late), idempotency.ErrNoScope)
				}
				return nil
			}))
		}
	})
}

// A handler fans out nested calls, and returns on the first error while another call is running.
func TestNestedCallThatOutlivesAFailedHandlerFails(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		running := make(chan struct{})
		resume := make(chan struct{})
		done := make(chan error)
		requireFailure(t, enter(db, "outer", func(tx *gorm.DB) error {
			go func() {
				done <- viaDo(tx, "item", func(tx *gorm.DB) error {
					close(running)
					<-resume
					return writeOrder(tx)
				})
			}()
			<-running
			return errRollback
		}), errRollback)
		close(resume)
		if err := <-done; err == nil {
			t.Error("the nested call succeeded, want an error")
		}
		assertOrderCount(t, db, "e", 0)
		assertKeyCount(t, db, "s", 0)
	})
}
