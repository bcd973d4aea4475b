package inside

import (
	"context"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/txpool"
)

// Tracing plugins add values to a statement's context, which must not make it look like the context of another request.
// The library keeps the original for that reason. It wraps only a context that a plugin has replaced already, because
// an application's hooks may assert the type of their own.

type (
	// originalSetting is the key of the original context in a statement's settings.
	originalSetting struct{ of *gorm.Statement }
	// originalKey is its key in the context that replaced it.
	originalKey struct{}
)

// rememberContext records the context that the application gave to a statement, if that may be needed.
func rememberContext(db *gorm.DB) {
	if Idle() && !txpool.Orphans() {
		return
	}
	ctx := db.Statement.Context
	if ctx == nil || ctx.Value(scopeKey{}) != nil {
		return
	}
	if inheritsHandler := txpool.Here() != nil || txpool.Orphan() != nil; inheritsHandler {
		db.Statement.Settings.Store(originalSetting{db.Statement}, ctx)
	}
}

// pinContext attaches the remembered context to the statement's, if a plugin has replaced that.
func pinContext(db *gorm.DB) {
	ctx := db.Statement.Context
	if ctx == nil || ctx.Value(scopeKey{}) != nil || ctx.Value(originalKey{}) != nil {
		return
	}
	original, remembered := db.Statement.Settings.Load(originalSetting{db.Statement})
	if remembered && !sameContext(original, ctx) {
		db.Statement.Context = context.WithValue(ctx, originalKey{}, original)
	}
}

// sameContext allows for contexts that cannot be compared.
func sameContext(a, b any) bool {
	if reflect.ValueOf(a).Comparable() {
		return a == b
	}
	return reflect.TypeOf(a) == reflect.TypeOf(b)
}

// originalContext returns the context that ctx has replaced, or ctx.
func originalContext(ctx context.Context) context.Context {
	if original, pinned := ctx.Value(originalKey{}).(context.Context); pinned {
		return original
	}
	return ctx
}
