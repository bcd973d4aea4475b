//go:build exhaustive

package tests

import (
	"context"
	"database/sql"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// The outer handler would commit the write without the inner event's key, and the redelivery would repeat it.
func TestGoroutineOfAFailedInnerDeliveryIsRejectedOnce(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		enter = withoutDisconnect(t, enter)
		db := inRequest(t, openDB(t, dbOptions{}))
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
		enter = withoutDisconnect(t, enter)
		db := inRequest(t, openDB(t, dbOptions{}))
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
