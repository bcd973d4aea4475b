package transactions

import (
	"context"
	"database/sql"
	"errors"
	"runtime/pprof"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

type stock struct {
	ID     uint `gorm:"primaryKey"`
	Pieces int
	Taken  bool
}

func (stock) TableName() string { return "stock" }

func openStock(t *testing.T) *gorm.DB {
	t.Helper()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	fixture.MustExec(t, db, "CREATE TABLE stock (id "+testdb.Of(t).SerialKey+", pieces int NOT NULL, taken boolean NOT NULL DEFAULT false)")
	fixture.MustExec(t, db, "INSERT INTO stock (pieces) VALUES (100)"+strings.Repeat(", (100)", 19))
	return db
}

func piecesInStock(t *testing.T, db *gorm.DB, id int) int {
	t.Helper()
	return fixture.QueryValue[int](t, db, "SELECT pieces FROM stock WHERE id = ?", id)
}

// stockDecrements are ways to decrement the first row of stock. None of them loses updates outside a handler.
var stockDecrements = map[string]func(db *gorm.DB) error{
	"FOR UPDATE": func(db *gorm.DB) error {
		return db.Transaction(func(tx *gorm.DB) error {
			var s stock
			err := tx.Clauses(fixture.ForUpdate).Take(&s, 1).Error
			return errors.Join(err, tx.Model(&s).Update("pieces", s.Pieces-1).Error)
		})
	},
	"an advisory lock": func(db *gorm.DB) error {
		return db.Transaction(func(tx *gorm.DB) error {
			var s stock
			err := errors.Join(tx.Exec("SELECT pg_advisory_xact_lock(7)").Error, tx.Take(&s, 1).Error)
			return errors.Join(err, tx.Model(&s).Update("pieces", s.Pieces-1).Error)
		})
	},
	"a locking write": func(db *gorm.DB) error {
		return db.Transaction(func(tx *gorm.DB) error {
			var s stock
			err := errors.Join(tx.Exec("UPDATE stock SET taken = true WHERE id = 1").Error, tx.Take(&s, 1).Error)
			return errors.Join(err, tx.Model(&s).Update("pieces", s.Pieces-1).Error)
		})
	},
	"a single statement": func(db *gorm.DB) error {
		return db.Exec("UPDATE stock SET pieces = pieces - 1 WHERE id = 1").Error
	},
}

// Transactions in a handler's goroutines wait for each other's locks, as they do outside a handler.
func TestGoroutineTransactionsWaitForLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		for name, update := range stockDecrements {
			if name == "an advisory lock" && !testdb.Of(t).Has(testdb.PostgreSQL) {
				continue
			}
			fixture.MustExec(t, db, "UPDATE stock SET pieces = 100")
			_, err := idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
				db := db.WithContext(tx.Statement.Context)
				return fixture.RunConcurrently(16, func(i int) error {
					if i%4 == 3 {
						return stockDecrements["a single statement"](db)
					}
					return update(db)
				})
			})
			fixture.RequireNoError(t, err)
			if got := piecesInStock(t, db, 1); got != 84 {
				t.Errorf("%s: got %d pieces, want 84", name, got)
			}
		}
	})
}

// A serializable transaction needs no locking read to prevent a lost update, inside a handler as outside.
func TestSerializableGoroutinesLoseNoUpdate(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		serializable := &sql.TxOptions{Isolation: sql.LevelSerializable}
		takePiece := func(tx *gorm.DB) error {
			var s stock
			err := tx.Take(&s, 1).Error
			time.Sleep(5 * time.Millisecond) // Gives the other goroutines a chance to read.
			return errors.Join(err, tx.Model(&s).Update("pieces", s.Pieces-1).Error)
		}
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			db := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(8, func(int) error { return db.Transaction(takePiece, serializable) })
		}, idempotency.WithTxOptions(serializable))
		fixture.RequireNoError(t, err)
		if got := piecesInStock(t, db, 1); got != 92 {
			t.Errorf("got %d pieces, want 92", got)
		}
	})
}

// SKIP LOCKED cannot skip rows locked by another transaction of the same handler, so each transaction waits for the
// previous one and then finds the next row.
func TestGoroutineTransactionsWithSkipLocked(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			db := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(8, func(int) error {
				return db.Transaction(func(tx *gorm.DB) error {
					var s stock
					err := tx.Clauses(clause.Locking{
						Strength: "UPDATE",
						Options:  "SKIP LOCKED",
					}).Where("NOT taken").Order("id").Take(&s).Error
					time.Sleep(5 * time.Millisecond) // Gives the other goroutines a chance to read.
					return errors.Join(err, tx.Model(&s).Update("taken", true).Error)
				})
			})
		})
		fixture.RequireNoError(t, err)
		if taken := fixture.QueryValue[int](t, db, "SELECT count(*) FROM stock WHERE taken"); taken != 8 {
			t.Errorf("got %d taken rows, want 8", taken)
		}
	})
}

// A rollback discards only the writes of its own transaction, even while other goroutines are writing.
func TestGoroutineTransactionsRollBackIndependently(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			db := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(16, func(i int) error {
				err := db.Transaction(func(tx *gorm.DB) error {
					err := stockDecrements["a single statement"](tx)
					time.Sleep(time.Millisecond)
					if i%2 == 0 {
						return errors.Join(err, fixture.ErrRollback)
					}
					return err
				})
				if i%2 == 0 && errors.Is(err, fixture.ErrRollback) {
					return nil
				}
				return err
			})
		})
		fixture.RequireNoError(t, err)
		if got := piecesInStock(t, db, 1); got != 92 {
			t.Errorf("got %d pieces, want 92", got)
		}
	})
}

// A transaction can wait for goroutines that it started, and can use other handles itself.
func TestTransactionCanWaitForItsGoroutines(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			db := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(4, func(n int) error {
				return db.Transaction(func(tx *gorm.DB) error {
					var s stock
					err := tx.Clauses(fixture.ForUpdate).Take(&s, 1).Error
					err = errors.Join(
						err,
						db.Exec("UPDATE stock SET pieces = 7 WHERE id = ?", 10+n).Error,
						fixture.RunConcurrently(8, func(i int) error {
							return errors.Join(fixture.WriteOrder(db), db.Transaction(fixture.WriteOrder))
						}),
						db.Transaction(fixture.WriteOrder),
					)
					return errors.Join(err, tx.Model(&s).Update("pieces", s.Pieces-1).Error)
				})
			})
		})
		fixture.RequireNoError(t, err)
		if got := piecesInStock(t, db, 1); got != 96 {
			t.Errorf("got %d pieces, want 96", got)
		}
		fixture.AssertOrderCount(t, db, "e", 4*17)
	}, testdb.GoroutineFallback)
}

// Application code can clear a goroutine's profiler labels. The handler's goroutine must not wait for itself then.
func TestClearingProfilerLabelsDoesNotDeadlock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			return db.Transaction(func(tx *gorm.DB) error {
				err := stockDecrements["a single statement"](tx)
				pprof.SetGoroutineLabels(context.Background())
				return errors.Join(err, fixture.WriteOrder(db), db.Transaction(fixture.WriteOrder))
			})
		})
		fixture.RequireNoError(t, err)
	}, testdb.GoroutineFallback)
}

// A write through an open transaction's handle does not wait for that transaction, even in another goroutine.
func TestWriteThroughATransactionsHandleDoesNotWait(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openStock(t)
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			locked := make(chan *gorm.DB)
			mayEnd := make(chan struct{})
			all := make(chan error)
			go func() {
				all <- db.WithContext(tx.Statement.Context).Transaction(func(tx *gorm.DB) error {
					err := stockDecrements["a single statement"](tx)
					locked <- tx
					<-mayEnd
					return err
				})
			}()
			inner := <-locked
			ctx, cancel := context.WithTimeout(tx.Statement.Context, 50*time.Millisecond)
			defer cancel()
			if err := db.WithContext(ctx).Exec("UPDATE stock SET taken = true WHERE id = 2").Error; !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("write outside the open transaction: got %v, want DeadlineExceeded", err)
			}
			err := fixture.WriteOrder(inner)
			close(mayEnd)
			fixture.AssertNoError(t, errors.Join(err, <-all))
			fixture.AssertOrderCount(t, tx, "e", 1)
			return nil
		})
		fixture.RequireError(t, err, context.DeadlineExceeded) // The expired write fails the delivery.
	}, testdb.GoroutineFallback)
}
