package webhook_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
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

func TestResponseIsNotStoredAfterAReadThatTheClientCancelled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		ctx, leave := context.WithCancel(t.Context())
		saved := db.WithContext(ctx)
		w := sendKey(ctx, byKey(db)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			leave()
			saved.Find(&[]payment{})
			w.WriteHeader(http.StatusOK)
		})))
		if w.Code != http.StatusInternalServerError {
			t.Errorf("got status %d, want a rollback", w.Code)
		}
	})
}

func TestErrorOnASavedWriterRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		sendKey(t.Context(), http.HandlerFunc(func(saved http.ResponseWriter, r *http.Request) {
			byKey(db)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				db.WithContext(r.Context()).Create(&payment{ID: "half" + w.Header().Get("X-Request-ID")})
				http.Error(saved, "failed", http.StatusInternalServerError)
			})).ServeHTTP(saved, r)
		}))
		requirePaymentCount(t, db, 0)
	})
}

func TestSkipOfOneItemDoesNotRollBackTheRequest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		sendKey(t.Context(), byKey(db)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			db.WithContext(r.Context()).Create(&payment{ID: "other item"})
			webhook.Error(httptest.NewRecorder(), r, webhook.Skip)
			w.WriteHeader(http.StatusMultiStatus)
		})))
		requirePaymentCount(t, db, 1)
	})
}
