package gormtest_test

import (
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestToolsServeAHandleWithATablePrefix(t *testing.T) {
	t.Parallel()
	type receipt struct{ ID int }
	deliver := handling(func(tx *gorm.DB, event int) error { return tx.Create(&receipt{ID: 1 + event}).Error })
	open := func(t *testing.T) *gorm.DB {
		db := fixture.OpenDB(t, fixture.DBOptions{
			Config: idempotency.Config{Table: "idempotency_keys"},
			GORM:   gorm.Config{NamingStrategy: schema.NamingStrategy{TablePrefix: "shop_"}},
		})
		fixture.RequireNoError(t, db.Migrator().CreateTable(&receipt{}))
		return db
	}
	testdb.Each(t, func(t *testing.T) {
		gormtest.CrashPoints(t, open(t), deliver, gormtest.WithTimeout(fixture.LongTimeout))

		db := open(t)
		gormtest.MigrateInbox(t, db)
		runHammer(t, db, deliver).assertPassed(t)
		gormtest.RequireKey(t, db, "s", "0")
		gormtest.RequireNoKey(t, db, "s", "3")
		if got := gormtest.AgeKeys(t, db, time.Hour); got != 3 {
			t.Errorf("got %d aged keys, want 3", got)
		}
	})
}
