//go:build exhaustive

package claims

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// shop is an application that predates the library. It keeps a global handle, uses transactions and ignores errors.
type shop struct{ db *gorm.DB }

func (s shop) place(ctx context.Context, customer, event string) {
	db := s.db.WithContext(ctx)
	_ = db.Exec("INSERT INTO customers VALUES (?, 0)", customer).Error // The customer may already exist.
	_ = db.Transaction(func(tx *gorm.DB) error {
		return errors.Join(
			tx.Create(&fixture.Order{Event: event}).Error,
			tx.Exec("UPDATE customers SET orders = orders + 1 WHERE name = ?", customer).Error,
		)
	})
}

// Only the webhook receiver is new. The handler's context puts all of shop's writes in one transaction with the key,
// even with a burst of duplicates or a crash at any point.
func TestExistingApplicationProcessesEventsOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db.WithContext(ctx), "payments", fmt.Sprint(event), nil, func(tx *gorm.DB) error {
				shop{db: db}.place(tx.Statement.Context, "Ada", fmt.Sprint(event))
				return nil
			})
		}
		for _, try := range []func(testing.TB, *gorm.DB){
			func(t testing.TB, db *gorm.DB) {
				t.Helper()
				gormtest.Hammer(t, db, deliver)
			},
			func(t testing.TB, db *gorm.DB) {
				t.Helper()
				gormtest.CrashPoints(t, db, deliver)
			},
		} {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			fixture.MustExec(t, db, "CREATE TABLE customers (name varchar(100) PRIMARY KEY, orders int)")
			try(t, db)
			if !fixture.QueryValue[bool](t, db, "SELECT sum(orders) = (SELECT count(*) FROM orders) FROM customers") {
				t.Error("the customer's order count does not match the number of orders")
			}
		}
	})
}
