package operations

import (
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestForgetDoesNotFindAnInFlightKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		forget := func(db *gorm.DB) error { return idempotency.Forget(t.Context(), db, "s", "e") }
		first := fixture.HoldKey(t, db, "s", "e", nil)
		fixture.RequireError(t, forget(db), idempotency.ErrKeyNotFound)
		fixture.RequireError(t, db.Transaction(forget), idempotency.ErrKeyNotFound)
		first.Release(nil)
		fixture.RequireReplay(t, db, "e")

		fixture.RequireNoError(t, forget(db))
		fixture.RequireProcessed(t, db, "e")
		fixture.RequireNoError(t, db.Transaction(forget))
		fixture.RequireProcessed(t, db, "e")
		_, err := idempotency.Do(db, "s", "refund", nil, func(*gorm.DB) error { return forget(db) })
		fixture.RequireNoError(t, err)
		fixture.AssertNoKey(t, db, "s", "e")
	}, testdb.GoroutineFallback)
}

// blockedFor is how long a lock is kept, to let Forget run into it. A slower Forget passes without waiting.
const blockedFor = 300 * time.Millisecond

// uniqueEventID returns an ID that no concurrent test uses. On SQLite, Forget in a transaction cannot wait for a writer
// while a handler of this process holds the same key, on any database.
func uniqueEventID(t *testing.T) string { return t.Name() }

func TestForgetInATransactionWaitsForOtherWriters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		id := uniqueEventID(t)
		fixture.RequireProcessed(t, db, id)
		other := db.Begin()
		fixture.RequireNoError(t, fixture.WriteOrder(other))
		time.AfterFunc(blockedFor, func() { other.Commit() })
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			return idempotency.Forget(t.Context(), tx, "s", id)
		}))
		fixture.AssertNoKey(t, db, "s", id)
	})
}

func TestForgetWaitsForALockedKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		id := uniqueEventID(t)
		fixture.RequireProcessed(t, db, id)
		forget := func(tx *gorm.DB) error { return idempotency.Forget(t.Context(), tx, "s", id) }
		other := db.Begin()
		fixture.RequireNoError(t, forget(other))
		time.AfterFunc(blockedFor, func() { other.Rollback() })
		fixture.RequireNoError(t, db.Transaction(forget))
		fixture.AssertNoKey(t, db, "s", id)
	})
}
