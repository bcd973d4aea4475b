package transactions

import (
	"context"
	"errors"
	"runtime/pprof"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

type traceKey struct{}

func withTraceID(parent context.Context) context.Context {
	return context.WithValue(parent, traceKey{}, "id")
}

func TestSharedWorkerKeepsWritesOfOtherRequests(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		otherRequest := db.WithContext(withTraceID(context.Background()))
		failed := make(chan struct{})
		done := make(chan error)
		fixture.RequireFailure(t, enter(db.WithContext(withTraceID(t.Context())), "e", func(tx *gorm.DB) error {
			fixture.RequireNoError(t, fixture.InsertOrder(tx, "uncommitted"))
			mayFail := make(chan struct{})
			go func() {
				if visible := otherRequest.Find(&[]fixture.Order{}); visible.Error != nil || visible.RowsAffected > 0 {
					t.Errorf("the other request read %d uncommitted rows: %v", visible.RowsAffected, visible.Error)
				}
				concurrentWriters := testdb.Of(t).Has(testdb.RowLocks)
				if !concurrentWriters {
					close(mayFail)
				}
				err := errors.Join(fixture.WriteOrder(otherRequest), otherRequest.Transaction(fixture.WriteOrder))
				if concurrentWriters {
					close(mayFail)
				}
				<-failed
				done <- errors.Join(err, fixture.WriteOrder(otherRequest))
			}()
			<-mayFail
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		close(failed)
		fixture.RequireNoError(t, <-done)
		fixture.AssertOrderCount(t, db, "e", 3)
	})
}

func TestGoroutineIsRefusedUnlessItsContextIsUnrelated(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		fixture.RequireNoError(t, db.Callback().Create().Before("gorm:begin_transaction").Before("idempotency:handler:begin").Register("tracer", startSpan))
		caller := withTraceID(context.Background())
		limited, cancel := context.WithTimeout(context.Background(), fixture.LongTimeout)
		defer cancel()
		fixture.RequireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			for _, ctx := range []context.Context{
				context.Background(),
				limited,
				caller,
				withTraceID(caller),
				context.WithoutCancel(caller),
			} {
				fixture.AssertError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(ctx)) }), idempotency.ErrRefused)
			}
			fixture.RequireNoError(t, fixture.WriteOrder(db.WithContext(withTraceID(context.Background())))) // The handler's own goroutine always joins.
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestWriteWithAFailedHandlersContextIsRejected(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		for _, contextOnly := range []bool{false, true} {
			db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: contextOnly}})
			var late *gorm.DB
			deliver := func(result error) error {
				return enter(db, "e", func(tx *gorm.DB) error {
					late = db.WithContext(context.WithoutCancel(tx.Statement.Context))
					return result
				})
			}
			fixture.RequireFailure(t, deliver(fixture.ErrRollback), fixture.ErrRollback)
			fixture.RequireError(t, fixture.WriteOrder(late), idempotency.ErrRefused)
			fixture.RequireError(t, late.Transaction(fixture.WriteOrder), idempotency.ErrRefused)
			fixture.RequireNoError(t, late.Find(&[]fixture.Order{}).Error)
			fixture.RequireNoError(t, fixture.WriteOrder(db.WithContext(idempotency.WithoutScope(late.Statement.Context))))
			fixture.RequireNoError(t, deliver(nil))
			fixture.RequireNoError(t, fixture.WriteOrder(late))
			fixture.AssertOrderCount(t, db, "e", 2)
		}
	})
}

// A process can have a plugin of each kind. The other one's handler makes every statement look up its goroutine.
func TestContextOnlyIgnoresTheGoroutineAlongsideAnotherPlugin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		other := fixture.OpenDB(t, fixture.DBOptions{})
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		fixture.RequireNoError(t, fixture.ViaDo(other, "running", func(*gorm.DB) error {
			return fixture.OnGoroutine(func() error {
				return fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					fixture.RequireNoError(t, fixture.WriteOrder(tx))
					fixture.AssertOrderCount(t, db, "e", 0)
					return nil
				})
			})
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestContextOnlyIgnoresGoroutines(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		fixture.RequireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			if _, labelled := pprof.Label(ctx, "idempotency"); labelled {
				t.Error("the handler has a profiler label")
			}
			fixture.RequireNoError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(ctx)) }))
			fixture.RequireNoError(t, db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				fixture.AssertOrderCount(t, tx, "e", 1)
				fixture.AssertOrderCount(t, db, "e", 0)
				return fixture.OnGoroutine(func() error {
					fixture.AssertOrderCount(t, db, "e", 0)
					return fixture.WriteOrder(tx)
				})
			}))
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// A nested handler that has written blocks the statements of other goroutines. Without labels, its own goroutine must still
// be recognized, or a statement that it sends with the outer handler's context would wait for the nested handler itself.
func TestContextOnlyNestedHandlerDoesNotWaitForItself(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			outer := db.WithContext(tx.Statement.Context)
			return fixture.ViaDo(outer, "inner", func(inner *gorm.DB) error {
				fixture.RequireNoError(t, fixture.WriteOrder(inner))
				return fixture.WriteOrder(outer)
			})
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}
