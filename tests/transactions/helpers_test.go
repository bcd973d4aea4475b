package transactions

import (
	"maps"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// testContextKey is the key of a value that identifies the caller's context.
type testContextKey struct{}

// withoutDisconnect replaces the entry point Handler, which cancels its own copy of the caller's context.
func withoutDisconnect(t *testing.T, enter fixture.EntryPoint) fixture.EntryPoint {
	if strings.HasSuffix(t.Name(), "/Handler") {
		return fixture.ViaRetryingHandler
	}
	return enter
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

// handlerHandles returns globalHandles plus the handler's own tx.
func handlerHandles() map[string]func(db, tx *gorm.DB) *gorm.DB {
	handles := maps.Clone(globalHandles)
	handles["tx"] = func(_, tx *gorm.DB) *gorm.DB { return tx }
	return handles
}

// writeOrderFromTest is fixture.WriteOrder for tests that expect an error to name a line of a test file.
func writeOrderFromTest(db *gorm.DB) error { return db.Create(&fixture.Order{Event: "e"}).Error }
