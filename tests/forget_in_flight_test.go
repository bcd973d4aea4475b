package tests

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testdb"
)

func TestForgetDoesNotFindAnInFlightKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		forget := func(db *gorm.DB) error { return idempotency.Forget(t.Context(), db, "s", "e") }
		first := hold(t, db, "s", "e", nil)
		requireError(t, forget(db), idempotency.ErrKeyNotFound)
		requireError(t, db.Transaction(forget), idempotency.ErrKeyNotFound)
		first.end(nil)
		requireReplay(t, db, "e")

		requireError(t, forget(db), nil)
		execute(t, db, "e")
		requireError(t, db.Transaction(forget), nil)
		execute(t, db, "e")
		_, err := idempotency.Do(db, "s", "refund", nil, func(*gorm.DB) error { return forget(db) })
		requireError(t, err, nil)
		requireNoKey(t, db, "s", "e")
	})
}
