package webhook_test

import (
	"context"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Outer middleware has saved a handle with the request's context. Its write fails once the client has left, and the
// handler ignores the error.
func TestKeyIsNotStoredWithoutAWriteThatTheClientCancelled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, guard := range map[string]func(*gorm.DB) middleware{"key": byKey, "event": byEvent, "both": byEventThenKey} {
			ctx, leave := context.WithCancel(t.Context())
			saved := db.WithContext(ctx)
			w := sendKey(ctx, guard(db)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
				leave()
				saved.Create(&payment{ID: name})
			})))
			if w.Code != http.StatusInternalServerError {
				t.Errorf("%s: got status %d, want a rollback", name, w.Code)
			}
		}
	})
}
