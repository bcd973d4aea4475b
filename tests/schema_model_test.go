package tests

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestKeyModelInQueriesThatListColumns(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireProcessed(t, db, "e")
		for name, query := range map[string]*gorm.DB{
			"Joins":       db.Joins("JOIN orders ON orders.event = event_id"),
			"Omit":        db.Omit("payload_digest"),
			"QueryFields": db.Session(&gorm.Session{QueryFields: true}),
		} {
			var keys []idempotency.IdempotencyKey
			if err := query.Find(&keys).Error; err != nil || len(keys) != 1 || keys[0].ResponseRaw == nil {
				t.Errorf("%s: got %+v, %v; want one key with its response", name, keys, err)
			}
		}
	})
}
