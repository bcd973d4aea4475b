package compat_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

func TestCopyOfLibPQ(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db := open(t, drivers[5].dialector(dsn), gorm.Config{})
	requireNil(t, errors.Join(db.Use(idempotency.New(idempotency.Config{})), db.Exec(createOrders).Error))
	store := func(ends bool, then error, ids ...int) error {
		return db.Transaction(func(tx *gorm.DB) error {
			statement, err := tx.Statement.ConnPool.PrepareContext(t.Context(), "COPY orders (id, event) FROM STDIN")
			requireNil(t, err)
			defer statement.Close()
			var id int
			for _, id = range ids {
				_, err = statement.Exec(&id, "copied")
				requireNil(t, err)
			}
			if ends {
				_, err = statement.Exec()
			}
			return errors.Join(err, then)
		})
	}
	_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return errors.Join(store(true, nil, 7), store(false, nil, 8)) })
	if !strings.Contains(fmt.Sprint(err), "COPY has not ended") {
		t.Errorf("rows that were never sent: %v", err)
	}
	_, err = idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
		if store(true, nil, 4, 4) == nil || store(false, errors.New("given up"), 5) == nil {
			t.Error("a store has not failed")
		}
		return store(true, nil, 1, 2, 3)
	})
	requireNil(t, err)
	requireQuery(t, connect(t, dsn), "1,2,3", "SELECT string_agg(id::text, ',' ORDER BY id) FROM orders")
}
