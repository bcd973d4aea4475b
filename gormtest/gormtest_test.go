package gormtest_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func TestOpenWithConfigAppliesItAndCreatesItsTable(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, table := range []string{"idempotency_keys", "event_keys", "billing.event_keys"} {
		db := gormtest.OpenWithConfig(t, idempotency.Config{ContextOnly: true, Table: table})
		if config, err := idempotency.ConfigOf(db); err != nil || !config.ContextOnly {
			t.Errorf("%s: got %+v, %v; want ContextOnly", table, config, err)
		}
		if _, err := idempotency.Do(db, "shop", "1", nil, func(*gorm.DB) error { return nil }); err != nil {
			t.Fatalf("%s: %v", table, err)
		}
		var keys int64
		if err := db.Table(table).Count(&keys).Error; err != nil || keys != 1 {
			t.Errorf("%s: got %d keys (error %v), want 1", table, keys, err)
		}
	}
}
