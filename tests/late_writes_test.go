package tests

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testdb"
)

// lateWrites are ways to write one order without a handler's context.
var lateWrites = map[string]func(db *gorm.DB) error{
	"Create":      write,
	"Exec":        func(db *gorm.DB) error { return db.Exec("INSERT INTO orders (event) VALUES ('e')").Error },
	"Transaction": func(db *gorm.DB) error { return db.Transaction(write) },
	"two transactions": func(db *gorm.DB) error {
		return db.Transaction(func(*gorm.DB) error { return db.Transaction(write) })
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
	requireError(t, viaDo(db, "inner", func(*gorm.DB) error {
		w = startWorker(t)
		return errUndone
	}), errUndone)
	return w
}

func requireRejectedFor(t *testing.T, err error, eventID string) {
	t.Helper()
	var rejected *idempotency.RefusedError
	if !errors.As(err, &rejected) || rejected.EventID != eventID {
		t.Errorf("got %v, want a rejected write of the event %q", err, eventID)
	}
}

func readInTransaction(db *gorm.DB) error {
	return db.Transaction(func(tx *gorm.DB) error { return tx.Find(&[]order{}).Error })
}

// The outer handler would commit the write without the inner event's key, and the redelivery would repeat it.
func TestGoroutineOfAFailedInnerDeliveryIsRejectedOnce(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := open(t, setup{})
		for name, lateWrite := range lateWrites {
			requireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				w := workerOfFailedDelivery(t, tx)
				requireError(t, w.run(readInTransaction, db), nil)
				requireRejectedFor(t, w.run(lateWrite, db), "inner")
				requireEffects(t, tx, "e", 0)

				// It may be a shared worker, so its later writes belong to the outer handler.
				requireError(t, w.run(lateWrite, db), nil)
				requireEffects(t, tx, "e", 1)
				return errUndone
			}), errUndone)
			requireEffects(t, db, "e", 0)
		}
	})
}

func TestRejectedInnerWriteDoesNotFailTheOuterDelivery(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := open(t, setup{})
		var early, late worker
		requireError(t, enter(db, "outer", func(tx *gorm.DB) error {
			early = workerOfFailedDelivery(t, db)
			late = workerOfFailedDelivery(t, db)
			requireRejectedFor(t, early.run(write, db), "inner")
			return placeOrderWithoutAnswer(tx, "outer")
		}), nil)
		requireEffects(t, db, "outer", 1)

		requireRejectedFor(t, late.run(write, db), "inner")
		requireEffects(t, db, "e", 0)
		requireError(t, early.run(write, db), nil)
		requireError(t, late.run(write, db), nil)
	})
}

func TestGoroutineOfADeliveryInsideAFailedOneIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		requireError(t, viaDo(db, "outer", func(*gorm.DB) error {
			var w worker
			requireError(t, viaDo(db, "middle", func(*gorm.DB) error {
				requireError(t, viaDo(db, "inner", func(*gorm.DB) error {
					w = startWorker(t)
					return nil
				}), nil)
				return errUndone
			}), errUndone)
			requireRejectedFor(t, w.run(write, db), "middle")
			return nil
		}), nil)
		requireEffects(t, db, "e", 0)
	})
}

func TestGoroutineOfAFailedInnerDeliveryMayServeTheOuterHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		requireError(t, viaDo(db.WithContext(traced(context.Background())), "outer", func(tx *gorm.DB) error {
			w := workerOfFailedDelivery(t, tx)
			requireError(t, w.run(write, tx), nil)
			requireError(t, w.run(write, db.WithContext(tx.Statement.Context)), nil)
			return nil
		}), nil)
		requireEffects(t, db, "e", 2)
	})
}

// The transaction outlives the handler, so its writes and its commit arrive after the rollback.
func TestOpenTransactionOfAFailedInnerDeliveryCannotCommit(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := open(t, setup{})
		requireError(t, enter(db, "outer", func(tx *gorm.DB) error {
			var left *gorm.DB
			requireError(t, viaDo(tx, "inner", func(*gorm.DB) error {
				requireError(t, onGoroutine(func() error {
					left = db.Begin()
					return write(left)
				}), nil)
				return errUndone
			}), errUndone)
			requireRejectedFor(t, write(left), "inner")
			requireRejectedFor(t, left.Commit().Error, "inner")
			return placeOrderWithoutAnswer(tx, "outer")
		}), nil)
		requireEffects(t, db, "e", 0)
		requireEffects(t, db, "outer", 1)
	})
}

// failWhileWriting returns a handler that fails while its goroutine keeps writing. The goroutine closes stopped after
// its first error.
func failWhileWriting(write func(tx *gorm.DB) error, stopped chan<- struct{}) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		wrote := make(chan struct{})
		go func() {
			defer close(stopped)
			err := write(tx)
			close(wrote)
			for err == nil {
				err = write(tx)
			}
		}()
		<-wrote
		return errUndone
	}
}

// A write that races with the rollback of a joined call must not end up in the transaction around that call.
func TestWriteDuringAnInnerRollbackDoesNotCommit(t *testing.T) {
	t.Parallel()
	surroundings := map[string]func(db *gorm.DB, id string, fn func(*gorm.DB) error) error{
		"handler":     viaDo,
		"transaction": func(db *gorm.DB, _ string, fn func(*gorm.DB) error) error { return db.Transaction(fn) },
	}
	handles := maps.Clone(kept)
	handles["tx"] = func(_, tx *gorm.DB) *gorm.DB { return tx }
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		for surrounding, around := range surroundings {
			for handleName, handle := range handles {
				for writeName, lateWrite := range lateWrites {
					name := strings.Join([]string{surrounding, handleName, writeName}, ", ")
					for round := range 5 {
						requireError(t, around(db, fmt.Sprint(name, round), func(outer *gorm.DB) error {
							stopped := make(chan struct{})
							handler := failWhileWriting(func(tx *gorm.DB) error { return lateWrite(handle(db, tx)) }, stopped)
							requireError(t, viaDo(outer, "inner", handler), errUndone)
							<-stopped
							return nil
						}), nil)
					}
					if committed := db.Where("event = 'e'").Delete(&order{}); committed.Error != nil || committed.RowsAffected > 0 {
						t.Errorf("%s: %d writes have committed: %v", name, committed.RowsAffected, committed.Error)
					}
				}
			}
		}
	})
}
