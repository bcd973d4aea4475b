package gormtest_test

import (
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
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

func TestOpenWithConfigCreatesOnlyItsTables(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, table := range []string{"event_keys", "billing.idempotency_keys"} {
		db := gormtest.OpenWithConfig(t, idempotency.Config{Table: table})
		gormtest.MigrateInbox(t, db)
		var others []string
		err := db.Raw(`SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relname LIKE '%idempotency_keys%'`).
			Scan(&others).Error
		if err != nil || len(others) > 0 {
			t.Errorf("%s: got %q (error %v), want nothing of the default tables", table, others, err)
		}
		if err := db.Exec("CREATE TABLE idempotency_keys (token text PRIMARY KEY)").Error; err != nil {
			t.Errorf("%s: create the application's own table: %v", table, err)
		}
		if _, err := idempotency.Do(db, "shop", "1", nil, func(*gorm.DB) error { return nil }); err != nil {
			t.Errorf("%s: %v", table, err)
		}
	}
}

func TestDefaultTablesCanFollowOpenWithConfig(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	pool, err := gormtest.OpenWithConfig(t, idempotency.Config{Table: "event_keys"}).DB()
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(migrations.Up(t.Context(), pool), migrations.Validate(t.Context(), pool)); err != nil {
		t.Error(err)
	}
}
