package transactions

import (
	"context"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// expiringWrites write once. They call expire at the point where their context is to end.
var expiringWrites = map[string]func(db *gorm.DB, expire func()) error{
	"statement": func(db *gorm.DB, expire func()) error {
		expire()
		return fixture.WriteOrder(db)
	},
	"without GORM's transaction": func(db *gorm.DB, expire func()) error {
		expire()
		return fixture.WriteOrder(db.Session(&gorm.Session{SkipDefaultTransaction: true}))
	},
	"begin": func(db *gorm.DB, expire func()) error {
		expire()
		return db.Transaction(fixture.WriteOrder)
	},
	"Begin and Commit": func(db *gorm.DB, expire func()) error {
		expire()
		tx := db.Begin()
		if tx.Error != nil {
			return tx.Error
		}
		defer tx.Rollback()
		if err := fixture.WriteOrder(tx); err != nil {
			return err
		}
		return tx.Commit().Error
	},
	"commit": func(db *gorm.DB, expire func()) error {
		return db.Transaction(func(tx *gorm.DB) error {
			defer expire()
			return fixture.WriteOrder(tx)
		})
	},
}

// manualDeadline is a context whose deadline passes when done is closed.
type manualDeadline struct {
	context.Context

	done chan struct{}
}

func (c manualDeadline) Done() <-chan struct{} { return c.done }

func (c manualDeadline) Err() error {
	select {
	case <-c.done:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

func TestExpiredWriteCommitsOnlyAfterRetry(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, expiringWrite := range expiringWrites {
			failToWrite := func(tx *gorm.DB) error {
				ctx := manualDeadline{Context: tx.Statement.Context, done: make(chan struct{})}
				if expiringWrite(db.WithContext(ctx), func() { close(ctx.done) }) == nil {
					t.Errorf("%s: the expired write succeeded, want an error", name)
				}
				return nil
			}
			fixture.RequireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				_ = failToWrite(tx)
				return db.Create(&fixture.Order{Event: "a different write"}).Error
			}), context.DeadlineExceeded)
			fixture.RequireNoError(t, enter(db, name, func(tx *gorm.DB) error {
				_ = failToWrite(tx)
				return expiringWrite(db.WithContext(tx.Statement.Context), func() {})
			}))
		}
		fixture.AssertOrderCount(t, db, "e", int64(len(expiringWrites)))
	}, testdb.GoroutineFallback)
}

// The client disconnects during WithBefore. The store uses the request's context, and its error is ignored.
func TestWithBeforeCommitsNoKeyWithoutItsRecord(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		request, disconnect := context.WithCancel(t.Context())
		defer disconnect()
		_, err := idempotency.Do(db.WithContext(request), "s", "e", nil, func(*gorm.DB) error {
			_ = fixture.WriteOrder(db.WithContext(request))
			return nil
		}, idempotency.WithBefore(func(context.Context, string) error {
			disconnect()
			return nil
		}))
		fixture.RequireError(t, err, context.Canceled)
		fixture.AssertNoKey(t, db, "s", "e")
	}, testdb.GoroutineFallback)
}

func TestExpiredNestedTransactionRollsBack(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
			defer cancel()
			_ = tx.WithContext(expired).CreateInBatches(make([]fixture.Order, 2), 1)
			return nil
		}), context.DeadlineExceeded)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

func TestReadIsNotTheRetryOfAnExpiredTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		withTx := func(ctx context.Context, fn func(*gorm.DB) error) error { return db.WithContext(ctx).Transaction(fn) }
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
			defer cancel()
			_ = withTx(expired, fixture.WriteOrder)
			return withTx(tx.Statement.Context, func(tx *gorm.DB) error { return tx.Find(&[]fixture.Order{}).Error })
		}), context.DeadlineExceeded)
	})
}

func TestEnclosingTransactionIsNotTheRetryOfAnExpiredOne(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		withTx := func(ctx context.Context, fn func(*gorm.DB) error) error { return db.WithContext(ctx).Transaction(fn) }
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			return withTx(tx.Statement.Context, func(tx *gorm.DB) error {
				expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
				defer cancel()
				_ = withTx(expired, fixture.WriteOrder)
				return fixture.InsertOrder(tx, "a different write")
			})
		}), context.DeadlineExceeded)
	})
}

// The expired write is seen from a callback, and its retry from beneath the plugin.
func TestRetryOfAnExpiredWriteCommitsWithAWrappedPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Use(&wrappingPlugin{}))
		for name, expiringWrite := range expiringWrites {
			fixture.RequireNoError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				ctx := manualDeadline{Context: tx.Statement.Context, done: make(chan struct{})}
				if expiringWrite(db.WithContext(ctx), func() { close(ctx.done) }) == nil {
					t.Errorf("%s: the expired write succeeded, want an error", name)
				}
				return expiringWrite(db.WithContext(tx.Statement.Context), func() {})
			}))
		}
		fixture.AssertOrderCount(t, db, "e", int64(len(expiringWrites)))
	})
}
