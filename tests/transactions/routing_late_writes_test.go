package transactions

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"runtime/pprof"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// lateWrites are ways to write one order without a handler's context.
var lateWrites = map[string]func(db *gorm.DB) error{
	"Create":      fixture.WriteOrder,
	"Exec":        func(db *gorm.DB) error { return db.Exec("INSERT INTO orders (event) VALUES ('e')").Error },
	"Transaction": func(db *gorm.DB) error { return db.Transaction(fixture.WriteOrder) },
	"two transactions": func(db *gorm.DB) error {
		return db.Transaction(func(*gorm.DB) error { return db.Transaction(fixture.WriteOrder) })
	},
}

// worker runs functions on the goroutine that startWorker has started.
type worker struct {
	jobs    chan func() error
	results chan error
}

func startWorker(t *testing.T) worker {
	w := worker{jobs: make(chan func() error), results: make(chan error)}
	t.Cleanup(func() { close(w.jobs) })
	go func() {
		for job := range w.jobs {
			w.results <- job()
		}
	}()
	return w
}

func (w worker) run(job func(*gorm.DB) error, db *gorm.DB) error {
	w.jobs <- func() error { return job(db) }
	return <-w.results
}

// workerOfFailedDelivery returns a worker that the handler of the event "inner" started before it failed.
func workerOfFailedDelivery(t *testing.T, db *gorm.DB) worker {
	t.Helper()
	var w worker
	fixture.RequireError(t, fixture.ViaDo(db, "inner", func(*gorm.DB) error {
		w = startWorker(t)
		return fixture.ErrRollback
	}), fixture.ErrRollback)
	return w
}

func assertRejectedFor(t *testing.T, err error, eventID string) {
	t.Helper()
	var rejected *idempotency.RefusedError
	if !errors.As(err, &rejected) || rejected.EventID != eventID {
		t.Errorf("got %v, want a rejected write of the event %q", err, eventID)
	}
}

func getTx(db *gorm.DB) error {
	_, err := idempotency.Tx(db)
	return err
}

func readInTransaction(db *gorm.DB) error {
	return db.Transaction(func(tx *gorm.DB) error { return tx.Find(&[]fixture.Order{}).Error })
}

func TestRejectedInnerWriteDoesNotFailTheOuterDelivery(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var early, late worker
		fixture.RequireNoError(t, enter(db, "outer", func(tx *gorm.DB) error {
			early = workerOfFailedDelivery(t, db)
			late = workerOfFailedDelivery(t, db)
			assertRejectedFor(t, early.run(fixture.WriteOrder, db), "inner")
			return fixture.InsertOrder(tx, "outer")
		}))
		fixture.AssertOrderCount(t, db, "outer", 1)

		assertRejectedFor(t, late.run(fixture.WriteOrder, db), "inner")
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.RequireNoError(t, early.run(fixture.WriteOrder, db))
		fixture.RequireNoError(t, late.run(fixture.WriteOrder, db))
	}, testdb.GoroutineFallback)
}

func TestGoroutineOfADeliveryInsideAFailedOneIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(*gorm.DB) error {
			var w worker
			fixture.RequireError(t, fixture.ViaDo(db, "middle", func(*gorm.DB) error {
				fixture.RequireNoError(t, fixture.ViaDo(db, "inner", func(*gorm.DB) error {
					w = startWorker(t)
					return nil
				}))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			fixture.RequireError(t, w.run(fixture.WriteOrder, db), idempotency.ErrRefused)
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestGoroutineOfAFailedInnerDeliveryMayServeTheOuterHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db.WithContext(withTraceID(context.Background())), "outer", func(tx *gorm.DB) error {
			w := workerOfFailedDelivery(t, tx)
			fixture.RequireNoError(t, w.run(fixture.WriteOrder, tx))
			fixture.RequireNoError(t, w.run(fixture.WriteOrder, db.WithContext(tx.Statement.Context)))
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

func TestWorkerInATransactionIsRejectedOnlyOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := inRequest(t, fixture.OpenDB(t, fixture.DBOptions{}))
		// openTransaction leaves a worker of a failed delivery in a transaction that has only read.
		openTransaction := func() (w worker, retained *gorm.DB) {
			fixture.RequireError(t, fixture.ViaDo(db, "inner", func(*gorm.DB) error {
				w = startWorker(t)
				fixture.RequireNoError(t, w.run(func(db *gorm.DB) error {
					retained = db.Begin()
					return retained.Find(&[]fixture.Order{}).Error
				}, db))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			return w, retained
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(*gorm.DB) error {
			reader, retained := openTransaction()
			fixture.RequireNoError(t, reader.run(func(tx *gorm.DB) error { return tx.Commit().Error }, retained))

			writer, retained := openTransaction()
			assertRejectedFor(t, writer.run(fixture.WriteOrder, retained), "inner")
			fixture.RequireNoError(t, writer.run(func(tx *gorm.DB) error { return tx.Rollback().Error }, retained))
			return writer.run(fixture.WriteOrder, db)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

func TestWorkerOfAFailedDeliveryWritesThroughAnotherHandlersTx(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		withTx := []string{"Do", "joined", "nested", "DoBatch", "Handler"} // Middleware passes only a context.
		for _, name := range withTx {
			w := workerOfFailedDelivery(t, db)
			fixture.RequireNoError(t, fixture.EntryPoints[name](db, name, func(tx *gorm.DB) error {
				return w.run(fixture.WriteOrder, tx.WithContext(context.Background()))
			}))
		}
		fixture.AssertOrderCount(t, db, "e", int64(len(withTx)))
	})
}

// The first attempt starts the worker and fails. During bisection, the worker gets the tx of the running attempt.
func TestWorkerOfAFailedAttemptServesTheNextOne(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		lazyWorker := sync.OnceValue(func() worker { return startWorker(t) })
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(outer *gorm.DB) error {
			_, err := idempotency.DoBatch(outer, "s", fixture.EventsOf("good", "bad"), func(tx *gorm.DB, fresh []idempotency.Event) error {
				fixture.RequireNoError(t, lazyWorker().run(fixture.WriteOrder, tx.WithContext(context.Background())))
				if fresh[len(fresh)-1].ID == "bad" {
					return fixture.ErrRollback
				}
				return nil
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestWorkerOfAFailedInnerDeliveryGetsATxTheSecondTime(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := inRequest(t, fixture.OpenDB(t, fixture.DBOptions{}))
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			w := workerOfFailedDelivery(t, tx)
			fixture.RequireError(t, w.run(getTx, db), idempotency.ErrNoScope)
			return w.run(getTx, db)
		}))
	}, testdb.GoroutineFallback)
}

func TestGoroutineFromATransactionOfAFailedInnerDeliveryIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(*gorm.DB) error {
			var w worker
			fixture.RequireError(t, fixture.ViaDo(db, "inner", func(*gorm.DB) error {
				fixture.RequireNoError(t, db.Transaction(func(*gorm.DB) error {
					w = startWorker(t)
					return nil
				}))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			assertRejectedFor(t, w.run(fixture.WriteOrder, db), "inner")
			return nil
		}))
	}, testdb.GoroutineFallback)
}

func TestOuterHandlerWritesAfterProfilingWithAFailedContext(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(*gorm.DB) error {
			var failed *gorm.DB
			fixture.RequireError(t, fixture.ViaDo(db, "inner", func(tx *gorm.DB) error {
				failed = tx
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			pprof.Do(failed.Statement.Context, pprof.Labels("step", "cleanup"), func(context.Context) {})
			return fixture.WriteOrder(db)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// The rejected write may be for the next inner event, whose handler only logs the error.
func TestRejectedWriteOfAWorkerFailsTheRunningInnerDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			w := workerOfFailedDelivery(t, tx)
			fixture.RequireError(t, fixture.ViaDo(tx, "next", func(*gorm.DB) error {
				_ = w.run(fixture.WriteOrder, db)
				return nil
			}), idempotency.ErrRefused)
			return nil
		}))
		fixture.AssertNoKey(t, db, "s", "next")
	}, testdb.GoroutineFallback)
}

func TestLateWriteAfterTheOuterHandlerRollsBackAnInnerKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for outerName, outerHandle := range handlerHandles() {
			for name, handle := range globalHandles {
				fixture.RequireNoError(t, fixture.ViaDo(db, outerName+name, func(outer *gorm.DB) error {
					var w worker
					var late *gorm.DB
					fixture.RequireError(t, outerHandle(db, outer).Transaction(func(tx *gorm.DB) error {
						fixture.RequireNoError(t, fixture.ViaDo(tx, "inner", func(tx *gorm.DB) error {
							w = startWorker(t)
							late = handle(db, tx)
							return nil
						}))
						return fixture.ErrRollback
					}), fixture.ErrRollback)
					assertRejectedFor(t, w.run(fixture.WriteOrder, late), "inner")
					return nil
				}))
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// failWhileWriting returns a handler that fails while its goroutine keeps writing. The goroutine closes stopped after
// its first error, or after maxWrites.
func failWhileWriting(write func(tx *gorm.DB) error, stopped chan<- struct{}) func(*gorm.DB) error {
	const maxWrites = 20 // On PostgreSQL, only 60 have savepoints of their own.
	return func(tx *gorm.DB) error {
		wrote := make(chan struct{})
		go func() {
			defer close(stopped)
			err := write(tx)
			close(wrote)
			for writes := 1; err == nil && writes < maxWrites; writes++ {
				err = write(tx)
			}
		}()
		<-wrote
		return fixture.ErrRollback
	}
}

// A write that races with the rollback of a joined call must not end up in the transaction around that call.
func TestWriteDuringAnInnerRollbackDoesNotCommit(t *testing.T) {
	t.Parallel()
	surroundings := map[string]func(db *gorm.DB, id string, fn func(*gorm.DB) error) error{
		"handler":     fixture.ViaDo,
		"transaction": func(db *gorm.DB, _ string, fn func(*gorm.DB) error) error { return db.Transaction(fn) },
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for surrounding, around := range surroundings {
			for handleName, handle := range handlerHandles() {
				for writeName, lateWrite := range lateWrites {
					name := strings.Join([]string{surrounding, handleName, writeName}, ", ")
					for round := range 5 {
						fixture.RequireNoError(t, around(db, fmt.Sprint(name, round), func(outer *gorm.DB) error {
							stopped := make(chan struct{})
							handler := failWhileWriting(func(tx *gorm.DB) error { return lateWrite(handle(db, tx)) }, stopped)
							fixture.RequireError(t, fixture.ViaDo(outer, "inner", handler), fixture.ErrRollback)
							<-stopped
							return nil
						}))
					}
					if committed := db.Where("event = 'e'").Delete(&fixture.Order{}); committed.Error != nil || committed.RowsAffected > 0 {
						t.Errorf("%s: got %d committed writes, %v; want none", name, committed.RowsAffected, committed.Error)
					}
				}
			}
		}
	})
}

// Each goroutine writes through the caller's transaction until its first error.
func TestWritesRacingOnTheCallersTxNeitherCommitNorEndIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for range 100 {
			fixture.RequireNoError(t, db.Transaction(func(outer *gorm.DB) error {
				var writers sync.WaitGroup
				defer writers.Wait()
				fixture.RequireError(t, fixture.ViaDo(outer, "inner", func(*gorm.DB) error {
					for range 8 {
						writers.Go(func() {
							for lateWrites["Exec"](outer) == nil {
								runtime.Gosched()
							}
						})
					}
					return fixture.ErrRollback
				}), fixture.ErrRollback)
				return nil
			}))
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// The context still names the key, but no handler holds it any more.
func TestMiddlewareClaimsTheKeyAgainWithAFailedHandlersContext(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, name := range []string{"EventID", "IdempotencyKey"} {
			enter := fixture.EntryPoints[name]
			var failed *gorm.DB
			fixture.RequireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				failed = db.WithContext(context.WithoutCancel(tx.Statement.Context))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			for range 2 {
				fixture.RequireNoError(t, enter(failed, name, func(*gorm.DB) error { return fixture.InsertOrder(db, name) }))
			}
			fixture.AssertOrderCount(t, db, name, 1)
		}
	}, testdb.GoroutineFallback)
}
