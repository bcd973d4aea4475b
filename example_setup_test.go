package idempotency_test

import (
	"fmt"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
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
	tb := &exampleTB{}
	gormDB, err := gorm.Open(postgres.Open(gormtest.DSN(tb)), &gorm.Config{Logger: logger.Discard})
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
	return gormDB, tb.runCleanups
}

// exampleTB lets an example, which has no testing.TB, use package gormtest.
type exampleTB struct {
	testing.TB // It is nil, so only the methods below may be called.

	cleanups []func()
}

func (tb *exampleTB) Helper()           {}
func (tb *exampleTB) Cleanup(fn func()) { tb.cleanups = append(tb.cleanups, fn) }

func (tb *exampleTB) Fatal(args ...any)                 { panic(fmt.Sprint(args...)) }
func (tb *exampleTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (tb *exampleTB) Errorf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

// runCleanups runs the cleanup functions in reverse order, like package testing.
func (tb *exampleTB) runCleanups() {
	for len(tb.cleanups) > 0 {
		last := len(tb.cleanups) - 1
		cleanup := tb.cleanups[last]
		tb.cleanups = tb.cleanups[:last]
		cleanup()
	}
}
