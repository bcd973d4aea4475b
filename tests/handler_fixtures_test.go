package tests

import (
	"context"
	"errors"
	"maps"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

var errRollback = errors.New("undone")

// order is the effect that the tests' handlers have. Nothing but the library keeps it from happening twice.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

// placeOrder is a handler that writes one order and answers 201 with it.
func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := tx.Create(&order{Event: event}).Error; err != nil {
			return err
		}
		return idempotency.Respond(tx, 201, map[string]string{"order": event})
	}
}

// insertOrder is what a caller writes outside of any handler.
func insertOrder(tx *gorm.DB, event string) error {
	return tx.Create(&order{Event: event}).Error
}

// writeOrder is the effect of the event "e".
func writeOrder(db *gorm.DB) error { return db.Create(&order{Event: "e"}).Error }

// countOrders counts the orders of an event that are committed.
func countOrders(t testing.TB, db *gorm.DB, event string) int64 {
	t.Helper()
	var count int64
	if err := db.Session(&gorm.Session{NewDB: true, Context: context.Background()}).
		Model(&order{}).Where("event = ?", event).Count(&count).Error; err != nil {
		t.Fatal(err)
	}
	return count
}

func noopHandler(*gorm.DB) error { return nil }

// mustNotRun is a handler that must not run.
func mustNotRun(t testing.TB) func(*gorm.DB) error {
	return func(*gorm.DB) error {
		t.Error("the handler ran")
		return nil
	}
}

func respondWith(status int, body any) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.Respond(tx, status, body) }
}

func respondJSON(body any) func(*gorm.DB) error { return respondWith(200, body) }

func respondRaw(status int, header map[string][]string, body []byte) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, status, header, body) }
}

// globalHandles are the handles that an application's code has inside a handler: the one that it keeps, with the handler's
// context or without any.
var globalHandles = map[string]func(db, tx *gorm.DB) *gorm.DB{
	"handler's context": func(db, tx *gorm.DB) *gorm.DB { return db.WithContext(tx.Statement.Context) },
	"no context":        func(db, _ *gorm.DB) *gorm.DB { return db },
}

// handlerHandles returns the handles in kept, and the handler's own tx.
func handlerHandles() map[string]func(db, tx *gorm.DB) *gorm.DB {
	handles := maps.Clone(globalHandles)
	handles["tx"] = func(_, tx *gorm.DB) *gorm.DB { return tx }
	return handles
}
