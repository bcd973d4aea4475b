package transactions

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests, a repository keeps its current transaction in a field that all requests share. The handler of the event
// "intruder" therefore gets the transaction of the event "owner".

// duringOwner runs intrude while another goroutine's handler is waiting, and gives it the handle that share has lent. It returns
// the error of that handler's delivery.
func duringOwner(deliver func(handler func(*gorm.DB) error) error, share sharedHandle, intrude func(shared *gorm.DB)) error {
	lent := make(chan *gorm.DB)
	returned := make(chan struct{})
	delivered := make(chan error)
	go func() {
		delivered <- deliver(func(tx *gorm.DB) error {
			return share(tx, func(shared *gorm.DB) error {
				lent <- shared
				<-returned
				return fixture.InsertOrder(shared, "owner")
			})
		})
	}()
	select {
	case shared := <-lent:
		intrude(shared)
	case err := <-delivered:
		return errors.Join(errors.New("the owner's handler has not run"), err)
	}
	close(returned)
	return <-delivered
}

// sharedHandle calls use with a handle in the transaction of the handler that has tx.
type sharedHandle func(tx *gorm.DB, use func(*gorm.DB) error) error

func shareTx(tx *gorm.DB, use func(*gorm.DB) error) error { return use(tx) }

func shareOwnTransaction(db *gorm.DB) sharedHandle {
	return func(tx *gorm.DB, use func(*gorm.DB) error) error {
		return fixture.GlobalHandle(db, tx).Transaction(use)
	}
}

func assertRejectedAsIntruder(t *testing.T, err error) {
	t.Helper()
	fixture.AssertError(t, err, idempotency.ErrRefused)
	fixture.AssertMentions(t, err, "another delivery")
}

func TestWriteInAnotherHandlersTransactionFailsOnlyItsSender(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for i, share := range []sharedHandle{shareTx, shareOwnTransaction(db)} {
			deliver := func(handler func(*gorm.DB) error) error { return enter(db, fmt.Sprint("owner", i), handler) }
			fixture.AssertNoError(t, duringOwner(deliver, func(tx *gorm.DB, use func(*gorm.DB) error) error {
				handlersTx, err := idempotency.Tx(tx) // Behind a middleware, tx itself is the pool's handle.
				fixture.AssertNoError(t, err)
				inTx := tx.WithContext(tx.Statement.Context)
				inTx.Statement.ConnPool = handlersTx
				return share(inTx, use)
			}, func(shared *gorm.DB) {
				fixture.RequireFailure(t, enter(db, "intruder", func(tx *gorm.DB) error {
					careless := func() *gorm.DB { return shared.WithContext(tx.Statement.Context) }
					for _, name := range []string{"Create", "Exec", "Transaction"} {
						assertRejectedAsIntruder(t, lateWrites[name](careless()))
						assertRejectedAsIntruder(t, fixture.OnGoroutine(func() error { return lateWrites[name](careless()) }))
					}
					fixture.AssertNoError(t, readOrders(careless()))
					return nil
				}), idempotency.ErrRefused)
			}))
		}
		fixture.AssertOrderCount(t, db, "owner", 2)
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertNoKey(t, db, "s", "intruder")
	}, testdb.RowLocks)
}

func TestWriteInTheTransactionAroundAnotherCallIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Transaction(func(around *gorm.DB) error {
			deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(around, "owner", handler) }
			return duringOwner(deliver, shareTx, func(*gorm.DB) {
				assertRejectedAsIntruder(t, fixture.ViaDo(db, "intruder", func(tx *gorm.DB) error {
					return fixture.WriteOrder(around.WithContext(tx.Statement.Context))
				}))
			})
		}))
		fixture.AssertOrderCount(t, db, "owner", 1)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.RowLocks)
}

// Without the sender's context, the write may be a job of the owner that runs on the other handler's goroutine.
func TestWriteOfEitherOfTwoHandlersFailsBoth(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
		for name, write := range map[string]func(shared *gorm.DB) error{
			"the owner's context": fixture.WriteOrder,
			"no context":          func(shared *gorm.DB) error { return fixture.WriteOrder(shared.WithContext(context.Background())) },
			"ConnPool":            func(shared *gorm.DB) error { return execRaw(shared, insertOrderSQL) },
		} {
			t.Run(name, func(t *testing.T) {
				assertRejectedAsIntruder(t, duringOwner(deliver, shareTx, func(shared *gorm.DB) {
					assertRejectedAsIntruder(t, fixture.ViaDo(db, "intruder", func(*gorm.DB) error {
						assertRejectedAsIntruder(t, write(shared))
						return nil
					}))
				}))
			})
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestCallInAnotherHandlersTransactionIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
		fixture.AssertNoError(t, duringOwner(deliver, shareTx, func(shared *gorm.DB) {
			assertRejectedAsIntruder(t, fixture.ViaDo(db, "intruder", func(*gorm.DB) error {
				assertRejectedAsIntruder(t, fixture.ViaDo(shared, "inner", fixture.MustNotRun(t)))
				return nil
			}))
		}))
		fixture.AssertKeyCount(t, db, "s", 1)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestBeforeFunctionCannotWriteInAnotherHandlersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
		fixture.AssertNoError(t, duringOwner(deliver, shareTx, func(shared *gorm.DB) {
			before := idempotency.WithBefore(func(ctx context.Context, _ string) error { return fixture.WriteOrder(shared.WithContext(ctx)) })
			_, err := idempotency.Do(db, "s", "intruder", nil, fixture.MustNotRun(t), before)
			assertRejectedAsIntruder(t, err)
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.RowLocks)
}

// A repository rolls back what it takes for its own transaction, and the owner ignores the error of Commit.
func TestOwnerFailsIfTheRejectedSenderRollsItsTransactionBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
		ignoreErrors := func(tx *gorm.DB, use func(*gorm.DB) error) error {
			own := fixture.GlobalHandle(db, tx).Begin()
			fixture.AssertNoError(t, fixture.InsertOrder(own, "owner"))
			_ = use(own)
			own.Commit()
			return nil
		}
		assertRejectedAsIntruder(t, duringOwner(deliver, ignoreErrors, func(shared *gorm.DB) {
			assertRejectedAsIntruder(t, fixture.ViaDo(db, "intruder", func(tx *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(shared.WithContext(tx.Statement.Context)), shared.Rollback().Error)
			}))
		}))
		fixture.AssertKeyCount(t, db, "s", 0)
	}, testdb.RowLocks)
}

func TestIndependentDeliveryInsideAHandlerKeepsItsOwnWrites(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		second := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(outer *gorm.DB) error {
			ctx := outer.Statement.Context
			independent := second.WithContext(idempotency.WithoutScope(ctx))
			return errors.Join(
				enter(independent, "inner", func(tx *gorm.DB) error {
					intentional := outer.WithContext(idempotency.WithoutScope(ctx))
					return errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(intentional))
				}),
				fixture.ViaDo(independent, "with the outer context", func(tx *gorm.DB) error {
					write := func() error { return fixture.WriteOrder(tx.WithContext(ctx)) }
					return errors.Join(write(), fixture.OnGoroutine(write))
				}),
				fixture.WriteOrder(outer),
			)
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
		fixture.AssertOrderCount(t, second, "e", 3)
	})
}

func TestWorkerOfOneHandlerWritesInTheTransactionOfAnother(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
		fixture.AssertNoError(t, duringOwner(deliver, shareTx, func(shared *gorm.DB) {
			fixture.AssertNoError(t, fixture.ViaDo(db, "starter", func(*gorm.DB) error { return startWorker(t).run(fixture.WriteOrder, shared) }))
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.RowLocks)
}

func TestHandlerRunsAJobWithTheContextOfAnother(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, config := range chainSettings {
			db := fixture.OpenDB(t, fixture.DBOptions{GORM: config})
			deliver := func(handler func(*gorm.DB) error) error { return fixture.ViaDo(db, "owner", handler) }
			fixture.AssertNoError(t, duringOwner(deliver, shareTx, func(shared *gorm.DB) {
				job := db.WithContext(shared.Statement.Context)
				fixture.AssertError(t, fixture.ViaDo(db, "runner", func(*gorm.DB) error {
					for _, write := range lateWrites {
						fixture.AssertNoError(t, write(job))
					}
					return fixture.ErrRollback
				}), fixture.ErrRollback)
			}))
			fixture.AssertOrderCount(t, db, "e", int64(len(lateWrites)))
		}
	}, testdb.RowLocks)
}
