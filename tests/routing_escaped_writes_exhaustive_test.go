//go:build exhaustive

package tests

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func TestEscapedWriteIsLoggedThroughEveryEntryPoint(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db, _, logs := openLogged(t, idempotency.Config{ContextOnly: true})
		caller := withTraceID(t.Context())
		var warning string
		requireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			return onGoroutine(func() error {
				warning = writeHere(db.WithContext(withTraceID(caller)))
				return errRollback
			})
		}), errRollback)
		assertWarnings(t, logs, warning)
	})
}
