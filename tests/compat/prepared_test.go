package compat_test

import (
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// A connection prepares each statement once, regardless of the keys.
func TestPreparedStatementsStayConstant(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{pgxCacheStatement, libpqText} {
		db := open(t, d.dialector(gormtest.DSN(t)), gorm.Config{PrepareStmt: true})
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		requireNoError(t, db.Exec(createOrders).Error)
		pool, err := db.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		var after [2]string
		for i := range after {
			for n := range 100 {
				key := fmt.Sprint(i, n/2) // Every other call is a duplicate.
				deliver := func(db *gorm.DB) error {
					_, err := idempotency.Do(db, "s"+key, key, []byte(key), placeOrder(key))
					return err
				}
				if n/2%2 == 0 {
					requireNoError(t, deliver(db))
				} else {
					requireNoError(t, db.Transaction(deliver))
				}
			}
			after[i] = query(t, pool, "SELECT count(*) FROM pg_prepared_statements")
		}
		if after[0] != after[1] {
			t.Errorf("%s: %s prepared statements after 100 calls, and %s after 200", d.name, after[0], after[1])
		}
	}
}
