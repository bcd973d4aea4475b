package inside

import (
	"context"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/txpool"
)

type originalContextKey struct{}

// pinContext records the context that the application gave to a statement. Tracing plugins add values to it later,
// which must not make it look like the context of another request.
//
// A context of a custom type, such as *gin.Context, is left unchanged, because hooks may assert that type.
func pinContext(db *gorm.DB) {
	if Idle() && !txpool.Orphans() {
		return
	}
	ctx := db.Statement.Context
	if ctx == nil || ctx.Value(scopeKey{}) != nil {
		return
	}
	inheritsHandler := txpool.Here() != nil || txpool.Orphan() != nil
	if inheritsHandler && hasStandardType(ctx) && ctx.Value(originalContextKey{}) == nil {
		db.Statement.Context = context.WithValue(ctx, originalContextKey{}, ctx)
	}
}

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
