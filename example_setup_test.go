package idempotency_test

import (
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// Order is the model that the examples' handlers write.
type Order struct {
	ID    string `gorm:"primaryKey" json:"id"`
	Total int    `json:"total"`
}

// openDB returns a handle that is set up like an application's: with the plugin, the idempotency_keys table, and the
// application's own tables. done closes it.
func openDB() (gormDB *gorm.DB, done func()) { return openDBWith(idempotency.Config{}) }

func openDBWith(config idempotency.Config) (gormDB *gorm.DB, done func()) {
	tb := &testpg.ExampleTB{}
	gormDB, err := gorm.Open(pipeline.Open(gormtest.DSN(tb)), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		panic(err)
	}
	if err := gormDB.Use(idempotency.New(config)); err != nil {
		panic(err)
	}
	if err := gormDB.AutoMigrate(&Order{}); err != nil {
		panic(err)
	}
	tb.Cleanup(func() {
		if pool, err := gormDB.DB(); err == nil {
			_ = pool.Close()
		}
	})
	return gormDB, tb.RunCleanups
}
