package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// A framework that gives handlers its own writer bypasses the middleware. The client must not see a success that was
// rolled back. examples/routers_test.go has the same test for gin, Echo and Fiber.
func TestResponseThatBypassesMiddlewareRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &errorLog{Interface: logger.Discard}
		db := open(t).Session(&gorm.Session{Logger: logs})
		once := webhook.IdempotencyKey(db, sameOwner)
		server := httptest.NewServer(http.HandlerFunc(func(own http.ResponseWriter, r *http.Request) {
			once(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if err := db.WithContext(r.Context()).Create(&payment{ID: "1"}).Error; err != nil {
					t.Error(err)
				}
				http.Error(own, "sold", http.StatusCreated)
			})).ServeHTTP(own, r)
		}))
		r, _ := http.NewRequest(http.MethodPost, server.URL, http.NoBody)
		r.Header.Set("Idempotency-Key", "1")
		if response, err := http.DefaultClient.Do(r); err == nil {
			t.Errorf("got response %s, want a connection error", response.Status)
		}
		server.Close() // Close waits for the middleware, which logs after the response.
		requirePaymentCount(t, db, 0)
		log := strings.Join(logs.lines, "\n")
		if !strings.Contains(log, "docs/handlers.md") {
			t.Errorf("got log %q, want a reference to docs/handlers.md", log)
		}
	})
}

// ginWriter has the method by which the middleware recognizes gin.
type ginWriter struct{ http.ResponseWriter }

func (ginWriter) WriteHeaderNow() {}

// WrapH has the name of gin's wrapper for an http.Handler.
func WrapH(handler http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { handler.ServeHTTP(ginWriter{ResponseWriter: w}, r) }
}

func TestWrappedHandlerMayWriteNothingBehindManyMiddlewares(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		handler := webhook.IdempotencyKey(db, sameOwner)(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if err := db.WithContext(r.Context()).Create(&payment{ID: "1"}).Error; err != nil {
				t.Error(err)
			}
		}))
		for range 200 {
			next := handler
			handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { next.ServeHTTP(w, r) })
		}
		request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
		request.Header.Set("Idempotency-Key", "1")
		response := httptest.NewRecorder()
		WrapH(handler).ServeHTTP(response, request)
		if response.Code != http.StatusOK {
			t.Errorf("got status %d, want 200", response.Code)
		}
		requirePaymentCount(t, db, 1)
	})
}
