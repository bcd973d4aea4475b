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

// The later write may be a retry, or another write from the same line.
func TestExpiredWriteFailsTheDeliveryDespiteALaterWrite(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, expiringWrite := range expiringWrites {
			write := func(tx *gorm.DB) error { return expiringWrite(db.WithContext(tx.Statement.Context), func() {}) }
			err := enter(db, name, func(tx *gorm.DB) error {
				ctx := manualDeadline{Context: tx.Statement.Context, done: make(chan struct{})}
				if expiringWrite(db.WithContext(ctx), func() { close(ctx.done) }) == nil {
					t.Errorf("%s: the expired write succeeded, want an error", name)
				}
				return write(tx)
			})
			fixture.RequireFailure(t, err, context.DeadlineExceeded)
			fixture.AssertDecision(t, err, idempotency.Retry)
			fixture.RequireNoError(t, enter(db, name, write))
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

func TestExpiredWriteFailsTheDeliveryWithAWrappedPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Use(&wrappingPlugin{}))
		for name, expiringWrite := range expiringWrites {
			fixture.AssertError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				ctx := manualDeadline{Context: tx.Statement.Context, done: make(chan struct{})}
				_ = expiringWrite(db.WithContext(ctx), func() { close(ctx.done) })
				return expiringWrite(db.WithContext(tx.Statement.Context), func() {})
			}), context.DeadlineExceeded)
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}
