package databases_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func TestForgetKeepsALaterClaim(t *testing.T) {
	each(t, shareable, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		ok(t, do(db, "e", order("e")))
		overtaken := afterStatement(db, "SELECT", func() {
			ok(t, idempotency.Forget(t.Context(), db, "shop", "e"))
			ok(t, do(db, "e", order("e")))
		})
		fails(t, idempotency.Forget(t.Context(), overtaken, "shop", "e"), idempotency.ErrKeyNotFound, "")
		holds(t, db, 1, 2)
	})
}

func TestForgetFindsAKeyNewerThanItsSnapshot(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		ok(t, db.Transaction(func(tx *gorm.DB) error {
			holds(t, tx, 0, 0)
			ok(t, do(db, "e", order("e")))
			return idempotency.Forget(t.Context(), tx, "shop", "e")
		}))
		holds(t, db, 0, 1)
	})
}
