package tests

import (
	"context"
	"errors"
	"runtime/pprof"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

type traceKey struct{}

func withTraceID(parent context.Context) context.Context {
	return context.WithValue(parent, traceKey{}, "id")
}

func TestSharedWorkerKeepsWritesOfOtherRequests(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		otherRequest := db.WithContext(withTraceID(context.Background()))
		failed := make(chan struct{})
		done := make(chan error)
		requireFailure(t, enter(db.WithContext(withTraceID(t.Context())), "e", func(tx *gorm.DB) error {
			requireNoError(t, insertOrder(tx, "uncommitted"))
			mayFail := make(chan struct{})
			go func() {
				if visible := otherRequest.Find(&[]order{}); visible.Error != nil || visible.RowsAffected > 0 {
					t.Errorf("the other request read %d uncommitted rows: %v", visible.RowsAffected, visible.Error)
				}
				concurrentWriters := testdb.Of(t).Has(testdb.RowLocks)
				if !concurrentWriters {
					close(mayFail)
				}
				err := errors.Join(writeOrder(otherRequest), otherRequest.Transaction(writeOrder))
				if concurrentWriters {
					close(mayFail)
				}
				<-failed
				done <- errors.Join(err, writeOrder(otherRequest))
			}()
			<-mayFail
			return errRollback
		}), errRollback)
		close(failed)
		requireNoError(t, <-done)
		assertOrderCount(t, db, "e", 3)
	})
}

func TestGoroutineIsRefusedUnlessItsContextIsUnrelated(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		requireNoError(t, db.Callback().Create().Before("gorm:begin_transaction").Before("idempotency:handler:begin").Register("tracer", startSpan))
		caller := withTraceID(context.Background())
		limited, cancel := context.WithTimeout(context.Background(), longTimeout)
		defer cancel()
		requireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			for _, ctx := range []context.Context{
				context.Background(),
				limited,
				caller,
				withTraceID(caller),
				context.WithoutCancel(caller),
			} {
				assertError(t, onGoroutine(func() error { return writeOrder(db.WithContext(ctx)) }), idempotency.ErrRefused)
			}
			requireNoError(t, writeOrder(db.WithContext(withTraceID(context.Background())))) // The handler's own goroutine always joins.
			return errRollback
		}), errRollback)
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestWriteWithAFailedHandlersContextIsRejected(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		for _, contextOnly := range []bool{false, true} {
			db := openDB(t, dbOptions{config: idempotency.Config{ContextOnly: contextOnly}})
			var late *gorm.DB
			deliver := func(result error) error {
				return enter(db, "e", func(tx *gorm.DB) error {
					late = db.WithContext(context.WithoutCancel(tx.Statement.Context))
					return result
				})
			}
			requireFailure(t, deliver(errRollback), errRollback)
			requireError(t, writeOrder(late), idempotency.ErrRefused)
			requireError(t, late.Transaction(writeOrder), idempotency.ErrRefused)
			requireNoError(t, late.Find(&[]order{}).Error)
			requireNoError(t, writeOrder(db.WithContext(idempotency.WithoutScope(late.Statement.Context))))
			requireNoError(t, deliver(nil))
			requireNoError(t, writeOrder(late))
			assertOrderCount(t, db, "e", 2)
		}
	})
}

// A process can have a plugin of each kind. The other one's handler makes every statement look up its goroutine.
func TestContextOnlyIgnoresTheGoroutineAlongsideAnotherPlugin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		other := openDB(t, dbOptions{})
		db := openDB(t, dbOptions{config: idempotency.Config{ContextOnly: true}})
		requireNoError(t, viaDo(other, "running", func(*gorm.DB) error {
			return onGoroutine(func() error {
				return viaDo(db, "e", func(tx *gorm.DB) error {
					requireNoError(t, writeOrder(tx))
					assertOrderCount(t, db, "e", 0)
					return nil
				})
			})
		}))
		assertOrderCount(t, db, "e", 1)
	})
}

func TestContextOnlyIgnoresGoroutines(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{config: idempotency.Config{ContextOnly: true}})
		requireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			if _, labelled := pprof.Label(ctx, "idempotency"); labelled {
				t.Error("the handler has a profiler label")
			}
			requireNoError(t, onGoroutine(func() error { return writeOrder(db.WithContext(ctx)) }))
			requireNoError(t, db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				assertOrderCount(t, tx, "e", 1)
				assertOrderCount(t, db, "e", 0)
				return onGoroutine(func() error {
					assertOrderCount(t, db, "e", 0)
					return writeOrder(tx)
				})
			}))
			return errRollback
		}), errRollback)
		assertOrderCount(t, db, "e", 0)
	})
}
