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
		db := openDB(t, dbOptions{})
		forget := func(db *gorm.DB) error { return idempotency.Forget(t.Context(), db, "s", "e") }
		first := holdKey(t, db, "s", "e", nil)
		requireError(t, forget(db), idempotency.ErrKeyNotFound)
		requireError(t, db.Transaction(forget), idempotency.ErrKeyNotFound)
		first.release(nil)
		requireReplay(t, db, "e")

		requireNoError(t, forget(db))
		requireProcessed(t, db, "e")
		requireNoError(t, db.Transaction(forget))
		requireProcessed(t, db, "e")
		_, err := idempotency.Do(db, "s", "refund", nil, func(*gorm.DB) error { return forget(db) })
		requireNoError(t, err)
		assertNoKey(t, db, "s", "e")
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
		db := openDB(t, dbOptions{})
		id := uniqueEventID(t)
		requireProcessed(t, db, id)
		other := db.Begin()
		requireNoError(t, writeOrder(other))
		time.AfterFunc(blockedFor, func() { other.Commit() })
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			return idempotency.Forget(t.Context(), tx, "s", id)
		}))
		assertNoKey(t, db, "s", id)
	})
}

func TestForgetWaitsForALockedKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		id := uniqueEventID(t)
		requireProcessed(t, db, id)
		forget := func(tx *gorm.DB) error { return idempotency.Forget(t.Context(), tx, "s", id) }
		other := db.Begin()
		requireNoError(t, forget(other))
		time.AfterFunc(blockedFor, func() { other.Rollback() })
		requireNoError(t, db.Transaction(forget))
		assertNoKey(t, db, "s", id)
	})
}
