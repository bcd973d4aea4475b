package tests

import (
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestToolsServeAHandleWithATablePrefix(t *testing.T) {
	t.Parallel()
	type receipt struct{ ID int }
	deliver := handling(func(tx *gorm.DB, event int) error { return tx.Create(&receipt{ID: 1 + event}).Error })
	open := func(t *testing.T) *gorm.DB {
		db := openDB(t, dbOptions{
			config: idempotency.Config{Table: "idempotency_keys"},
			gorm:   gorm.Config{NamingStrategy: schema.NamingStrategy{TablePrefix: "shop_"}},
		})
		requireNoError(t, db.Migrator().CreateTable(&receipt{}))
		return db
	}
	testdb.Each(t, func(t *testing.T) {
		gormtest.CrashPoints(t, open(t), deliver, gormtest.WithTimeout(longTimeout))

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
