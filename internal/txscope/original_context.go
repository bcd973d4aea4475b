package txscope

import (
	"context"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
)

// originalContextKey is the key of the original context in a statement's context.
type originalContextKey struct{}

// originalSettingKey is the key of the original context in a statement's settings.
type originalSettingKey struct{ statement *gorm.Statement }

// pinContext records the context that the application gave to a statement. Tracing plugins add values to it later,
// which must not make it look like the context of another request.
//
// It is recorded in the context itself, where a wrapped pool can find it too. A context of a custom type, such as
// *gin.Context, is left unchanged, because hooks may assert that type. It is recorded in the statement's settings.
func pinContext(db *gorm.DB) {
	ctx := db.Statement.Context
	if !mayNeedOriginal(ctx) || ctx.Value(originalContextKey{}) != nil {
		return
	}
	if hasStandardType(ctx) {
		db.Statement.Context = context.WithValue(ctx, originalContextKey{}, ctx)
	} else {
		db.Statement.Settings.Store(originalSettingKey{statement: db.Statement}, ctx)
	}
}

// mayNeedOriginal reports whether only its goroutine connects a statement to a handler.
func mayNeedOriginal(ctx context.Context) bool {
	if !needsRouting() {
		return false
	}
	if ctx == nil || isMarked(ctx) {
		return false
	}
	return sharedtx.Current() != nil || sharedtx.Orphan() != nil
}

// contextOf returns the context that is used to find a statement's handler.
func contextOf(db *gorm.DB) context.Context {
	ctx := db.Statement.Context
	if !mayNeedOriginal(ctx) {
		return ctx
	}
	if original, pinned := db.Statement.Settings.Load(originalSettingKey{statement: db.Statement}); pinned {
		return original.(context.Context)
	}
	return ctx
}

// hasStandardType reports whether package context defines the type of ctx.
func hasStandardType(ctx context.Context) bool {
	t := reflect.TypeOf(ctx)
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.PkgPath() == "context"
}

// originalContext returns the context that was pinned in ctx, or ctx.
func originalContext(ctx context.Context) context.Context {
	if original, pinned := ctx.Value(originalContextKey{}).(context.Context); pinned {
		return original
	}
	return ctx
}
