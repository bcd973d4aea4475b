package tests

import (
	"context"
	"errors"
	"maps"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// errRollback is returned by a handler or a transaction to roll it back.
var errRollback = errors.New("rollback requested by the test")

// order is the row that the test handlers write. It has no unique constraint, so only the library prevents duplicates.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

// placeOrder returns a handler that inserts one order and responds with it and status 201.
func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := tx.Create(&order{Event: event}).Error; err != nil {
			return err
		}
		return idempotency.Respond(tx, 201, map[string]string{"order": event})
	}
}

// insertOrder inserts an order without responding, so it also works outside a handler.
func insertOrder(tx *gorm.DB, event string) error {
	return tx.Create(&order{Event: event}).Error
}

// writeOrder inserts an order for the event "e".
func writeOrder(db *gorm.DB) error { return db.Create(&order{Event: "e"}).Error }

// countOrders counts the orders of an event that are visible through db.
func countOrders(t testing.TB, db *gorm.DB, event string) int64 {
	t.Helper()
	var count int64
	if err := db.Session(&gorm.Session{NewDB: true, Context: context.Background()}).
		Model(&order{}).Where("event = ?", event).Count(&count).Error; err != nil {
		t.Fatal(err)
	}
	return count
}

// noopHandler succeeds without writing or responding.
func noopHandler(*gorm.DB) error { return nil }

// mustNotRun returns a handler that fails the test if it is called.
func mustNotRun(t testing.TB) func(*gorm.DB) error {
	return func(*gorm.DB) error {
		t.Error("the handler ran, want it to be skipped")
		return nil
	}
}

// respondWith returns a handler that only calls Respond.
func respondWith(status int, body any) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.Respond(tx, status, body) }
}

// respondJSON is respondWith for status 200.
func respondJSON(body any) func(*gorm.DB) error { return respondWith(200, body) }

// respondRaw returns a handler that only calls RespondRaw.
func respondRaw(status int, header map[string][]string, body []byte) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, status, header, body) }
}

// globalHandles are the ways for application code to use its global handle inside a handler: with the handler's
// context, or without any.
var globalHandles = newGlobalHandles()

func newGlobalHandles() map[string]func(db, tx *gorm.DB) *gorm.DB {
	handles := map[string]func(db, tx *gorm.DB) *gorm.DB{
		"handler's context": func(db, tx *gorm.DB) *gorm.DB { return db.WithContext(tx.Statement.Context) },
	}
	if !testdb.IsContextOnly() {
		handles["no context"] = func(db, _ *gorm.DB) *gorm.DB { return db }
	}
	return handles
}

// globalHandle returns db as a handler's store uses it: without a context, unless the suite runs with ContextOnly.
func globalHandle(db, tx *gorm.DB) *gorm.DB {
	if testdb.IsContextOnly() {
		return db.WithContext(tx.Statement.Context)
	}
	return db
}

// handlerHandles returns globalHandles plus the handler's own tx.
func handlerHandles() map[string]func(db, tx *gorm.DB) *gorm.DB {
	handles := maps.Clone(globalHandles)
	handles["tx"] = func(_, tx *gorm.DB) *gorm.DB { return tx }
	return handles
}
