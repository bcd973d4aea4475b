//go:build exhaustive

package transactions

import (
	"context"
	"database/sql"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// The outer handler would commit the write without the inner event's key, and the redelivery would repeat it.
func TestGoroutineOfAFailedInnerDeliveryIsRejectedOnce(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		enter = withoutDisconnect(t, enter)
		db := inRequest(t, fixture.OpenDB(t, fixture.DBOptions{}))
		for name, lateWrite := range lateWrites {
			fixture.RequireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				w := workerOfFailedDelivery(t, tx)
				fixture.RequireNoError(t, w.run(readInTransaction, db))
				assertRejectedFor(t, w.run(lateWrite, db), "inner")
				fixture.AssertOrderCount(t, tx, "e", 0)

				// It may be a shared worker, so its later writes belong to the outer handler.
				fixture.RequireNoError(t, w.run(lateWrite, db))
				fixture.AssertOrderCount(t, tx, "e", 1)
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			fixture.AssertOrderCount(t, db, "e", 0)
		}
	}, testdb.GoroutineFallback)
}

// The transaction outlives the handler, so its writes and its commit arrive after the rollback.
func TestOpenTransactionOfAFailedInnerDeliveryCannotCommit(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		enter = withoutDisconnect(t, enter)
		db := inRequest(t, fixture.OpenDB(t, fixture.DBOptions{}))
		fixture.RequireNoError(t, enter(db, "outer", func(tx *gorm.DB) error {
			var retained *gorm.DB
			fixture.RequireError(t, fixture.ViaDo(tx, "inner", func(*gorm.DB) error {
				fixture.RequireNoError(t, fixture.OnGoroutine(func() error {
					retained = db.Begin()
					return fixture.WriteOrder(retained)
				}))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			assertRejectedFor(t, fixture.WriteOrder(retained), "inner")
			assertRejectedFor(t, retained.Commit().Error, "inner")
			return fixture.InsertOrder(tx, "outer")
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertOrderCount(t, db, "outer", 1)
	}, testdb.GoroutineFallback)
}

// The *sql.Tx has a pool of its own, whose goroutine would otherwise never exit.
func TestTxOfAnInnerTransactionEndsWithIt(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(*gorm.DB) error {
			var raw *sql.Tx
			if err := db.Transaction(func(tx *gorm.DB) (err error) {
				raw, err = idempotency.Tx(tx)
				return err
			}); err != nil {
				return err
			}
			_, err := raw.ExecContext(t.Context(), "SELECT 1")
			fixture.RequireError(t, err, sql.ErrTxDone)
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
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, handle := range handlerHandles() {
			fixture.RequireNoError(t, enter(db, name, func(outer *gorm.DB) error {
				for _, call := range calls {
					var w worker
					var late *gorm.DB
					fixture.RequireError(t, fixture.ViaDo(outer, "inner", func(tx *gorm.DB) error {
						w = startWorker(t)
						late = handle(db, tx)
						return fixture.ErrRollback
					}), fixture.ErrRollback)
					fixture.RequireError(t, w.run(call, late), idempotency.ErrNoScope)
				}
				return nil
			}))
		}
	})
}

// A handler fans out nested calls, and returns on the first error while another call is running.
func TestNestedCallThatOutlivesAFailedHandlerFails(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		running := make(chan struct{})
		resume := make(chan struct{})
		done := make(chan error)
		fixture.RequireFailure(t, enter(db, "outer", func(tx *gorm.DB) error {
			go func() {
				done <- fixture.ViaDo(tx, "item", func(tx *gorm.DB) error {
					close(running)
					<-resume
					return fixture.WriteOrder(tx)
				})
			}()
			<-running
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		close(resume)
		if err := <-done; err == nil {
			t.Error("the nested call succeeded, want an error")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}
