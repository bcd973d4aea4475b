package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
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
		if !strings.Contains(log, "idempotencygin") {
			t.Errorf("got log %q, want the names of the router modules", log)
		}
		if strings.Contains(log, "returned 500") {
			t.Errorf("got log %q, want no status, because the client has received none", log)
		}
	})
}

// gin's module expects 500 for every c.Error, although the application's error handler often sends 400 or 404.
func TestLogNamesOnlyAStatusThatTheMiddlewareSends(t *testing.T) {
	t.Parallel()
	tests := map[string]struct {
		written int
		timeout time.Duration
		want    string
	}{
		"no response":    {want: `\[warn\] webhook: .* source "http" failed: .* the router`},
		"success":        {written: http.StatusCreated, want: `\[warn\] webhook: .* source "http" failed: .* the router`},
		"timeout":        {timeout: 100 * time.Millisecond, want: `\[error\] webhook: .* source "http" failed: .*HandlerTimeout`},
		"error response": {written: http.StatusNotFound, want: `\[warn\] webhook: .* source "http" returned 404: `},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, test := range tests {
			db, logs := logged(openWith(t, idempotency.Config{HandlerTimeout: test.timeout}))
			handler := webhook.IdempotencyKey(db, sameOwner)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if test.timeout > 0 {
					<-r.Context().Done()
				}
				if test.written != 0 {
					w.WriteHeader(test.written)
				}
				webhook.Rollback(w, http.StatusInternalServerError)
			}))
			send(handler, http.MethodPost, "/", "", "Idempotency-Key", "1")
			if !regexp.MustCompile(test.want).MatchString(logs.String()) {
				t.Errorf("%s: got log %q, want %q", name, logs, test.want)
			}
		}
	})
}

func TestRollback(t *testing.T) {
	t.Parallel()
	const routerStatus = http.StatusRequestTimeout // Unlike a client error, it may discard a write.
	tests := map[string]struct {
		written    int
		wantStatus int
		wantHeader string
		wantBody   string
	}{
		"no response":    {wantStatus: routerStatus, wantHeader: "set"},
		"success":        {written: http.StatusCreated, wantStatus: routerStatus},
		"error response": {written: http.StatusTooEarly, wantStatus: http.StatusTooEarly, wantHeader: "set", wantBody: "body"},
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, sameOwner, webhook.CommitIf(func(int, http.Header, []byte) bool { return true }))
		for name, test := range tests {
			handler := once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if err := db.WithContext(r.Context()).Create(&payment{ID: "1"}).Error; err != nil {
					t.Error(err)
				}
				w.Header().Set("X-Handler", "set")
				if test.written != 0 {
					w.WriteHeader(test.written)
					_, _ = w.Write([]byte("body"))
				}
				webhook.Rollback(w, routerStatus)
			}))
			request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
			request.Header.Set("Idempotency-Key", "1")
			response := httptest.NewRecorder()
			handler.ServeHTTP(response, request)
			response.WriteHeader(routerStatus) // This has no effect if the middleware has responded.
			header := response.Header().Get("X-Handler")
			if response.Code != test.wantStatus || header != test.wantHeader || response.Body.String() != test.wantBody {
				t.Errorf("%s: got %d, header %q and body %q, want %+v", name, response.Code, header, response.Body, test)
			}
			requirePaymentCount(t, db, 0)
		}
	})
}

// ginWriter has the method that the middleware uses to recognize gin.
type ginWriter struct{ http.ResponseWriter }

func (ginWriter) WriteHeaderNow() {}

// WrapH has the name of gin's wrapper for an http.Handler.
func WrapH(handler http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { handler.ServeHTTP(ginWriter{ResponseWriter: w}, r) }
}

func TestWrappedHandlerMayWriteNothingInALongMiddlewareChain(t *testing.T) {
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
