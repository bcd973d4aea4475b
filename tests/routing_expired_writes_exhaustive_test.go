//go:build exhaustive

package tests

import (
	"context"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// If a write is interrupted by its context and returns an error, either the write is rolled back or the delivery fails.
func TestInterruptedWriteMatchesItsReportedOutcome(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for n := range 150 {
			id := fmt.Sprint(n)
			write := func(tx *gorm.DB) error { return tx.Create(&order{Event: id}).Error }
			var succeeded int64
			_, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				countOrders(t, db, id) // Sets a savepoint.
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
				assertOrderCount(t, db, id, succeeded)
			}
		}
	})
}

func TestRetryOfAnExpiredNestedTransactionCommits(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) (err error) {
			for _, timeout := range []time.Duration{0, longTimeout} {
				ctx, cancel := context.WithTimeout(tx.Statement.Context, timeout)
				err = tx.WithContext(ctx).Transaction(writeOrder)
				cancel()
			}
			return err
		}))
		assertOrderCount(t, db, "e", 1)
	})
}

func TestHandlerCommitsAfterAnExpiredRead(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			expired, cancel := context.WithDeadline(tx.Statement.Context, time.Now())
			defer cancel()
			requireError(t, db.WithContext(expired).Find(&[]order{}).Error, context.DeadlineExceeded)
			return writeOrder(db)
		}))
		assertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}
