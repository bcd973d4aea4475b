//go:build exhaustive

package transactions

import (
	"context"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// If a write is interrupted by its context and returns an error, either the write is rolled back or the delivery fails.
func TestInterruptedWriteMatchesItsReportedOutcome(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for n := range 150 {
			id := fmt.Sprint(n)
			write := func(tx *gorm.DB) error { return tx.Create(&fixture.Order{Event: id}).Error }
			var succeeded int64
			_, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				fixture.CountOrders(t, db, id) // Sets a savepoint.
				for i := range 4 {
					ctx, cancel := context.WithTimeout(tx.Statement.Context, time.Duration(n*8)*time.Microsecond)
					db := db.WithContext(ctx)
					var err error
					if i%2 == 0 {
						err = write(db)
					} else {
						err = db.Transaction(write)
					}
					if err == nil {
						succeeded++
					}
					cancel()
				}
				return nil
			})
			if err == nil {
				fixture.AssertOrderCount(t, db, id, succeeded)
			}
		}
	})
}

func TestExpiredNestedTransactionFailsTheDeliveryDespiteARetry(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireFailure(t, enter(db, "e", func(tx *gorm.DB) (err error) {
			for _, timeout := range []time.Duration{0, fixture.LongTimeout} {
				ctx, cancel := context.WithTimeout(tx.Statement.Context, timeout)
				err = tx.WithContext(ctx).Transaction(fixture.WriteOrder)
				cancel()
			}
			return err
		}), context.DeadlineExceeded)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestHandlerCommitsAfterAnExpiredRead(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
			defer cancel()
			fixture.RequireError(t, db.WithContext(expired).Find(&[]fixture.Order{}).Error, context.DeadlineExceeded)
			return fixture.WriteOrder(db)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}
