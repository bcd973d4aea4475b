package stores_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func TestForgetKeepsALaterClaim(t *testing.T) {
	forEachBackend(t, sharedBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, do(db, "e", createOrder("e")))
		overtaken := afterStatement(db, "SELECT", func() {
			requireNoError(t, idempotency.Forget(t.Context(), db, "shop", "e"))
			requireNoError(t, do(db, "e", createOrder("e")))
		})
		assertError(t, idempotency.Forget(t.Context(), overtaken, "shop", "e"), idempotency.ErrKeyNotFound, "")
		assertCounts(t, db, 1, 2)
	})
}

func TestForgetFindsAKeyNewerThanItsSnapshot(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		retryAfterSnapshotConflict(t, db, func(tx *gorm.DB) error {
			requireNoError(t, tx.Table("idempotency_keys").Count(new(int64)).Error) // This takes the snapshot.
			requireNoError(t, do(db, "e", createOrder("e")))
			return idempotency.Forget(t.Context(), tx, "shop", "e")
		})
		assertCounts(t, db, 0, 1)
	})
}
