package tests

import (
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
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

// blockedFor is how long a lock is kept, to let Forget run into it. A slower Forget passes without waiting.
const blockedFor = 300 * time.Millisecond

func TestForgetInATransactionWaitsForOtherWriters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		execute(t, db, "forgotten while waiting")
		other := db.Begin()
		requireError(t, write(other), nil)
		time.AfterFunc(blockedFor, func() { other.Commit() })
		requireError(t, db.Transaction(func(tx *gorm.DB) error {
			return idempotency.Forget(t.Context(), tx, "s", "forgotten while waiting")
		}), nil)
		requireNoKey(t, db, "s", "forgotten while waiting")
	})
}

func TestForgetWaitsForALockedKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		execute(t, db, "locked")
		forget := func(tx *gorm.DB) error { return idempotency.Forget(t.Context(), tx, "s", "locked") }
		other := db.Begin()
		requireError(t, forget(other), nil)
		time.AfterFunc(blockedFor, func() { other.Rollback() })
		requireError(t, db.Transaction(forget), nil)
		requireNoKey(t, db, "s", "locked")
	})
}
