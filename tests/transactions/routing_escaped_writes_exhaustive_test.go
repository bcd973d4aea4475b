//go:build exhaustive

package transactions

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestEscapedWriteIsLoggedThroughEveryEntryPoint(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _, logs := openLogged(t, idempotency.Config{ContextOnly: true})
		caller := withTraceID(t.Context())
		var warning string
		fixture.RequireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			return fixture.OnGoroutine(func() error {
				warning = writeHere(db.WithContext(withTraceID(caller)))
				return fixture.ErrRollback
			})
		}), fixture.ErrRollback)
		fixture.AssertWarnings(t, logs, warning)
	})
}
