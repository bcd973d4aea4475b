package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func postWithKey(handler http.Handler, key string) int {
	r := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
	r.Header.Set("Idempotency-Key", key)
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	return w.Code
}

func TestAHandlerThatCallsItselfIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := logged(open(t))
		for name, middleware := range map[string]func(http.Handler) http.Handler{
			"IdempotencyKey": webhook.IdempotencyKey(db, func(*http.Request) string { return "me" }),
			"EventID":        webhook.EventID(db, webhook.Sender{Source: "own", ID: webhook.HeaderID("Idempotency-Key")}),
		} {
			var runs int
			var self http.Handler
			self = middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				runs++
				if runs < 100 { // fail instead of overflowing the stack
					self.ServeHTTP(w, r)
				}
			}))
			for mounted, handler := range map[string]http.Handler{"once": self, "twice": middleware(self)} {
				runs = 0
				logs.Reset()
				status := postWithKey(handler, mounted)
				explained := strings.Contains(logs.String(), "calls itself")
				if status != http.StatusInternalServerError || runs != 1 || !explained {
					t.Errorf("%s, mounted %s: status %d after %d runs, log %q", name, mounted, status, runs, logs)
				}
			}
		}
	})
}

func TestAHandlerMayDispatchToAnotherPath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		mux := http.NewServeMux()
		router := webhook.IdempotencyKey(open(t), func(*http.Request) string { return "me" })(mux)
		mux.HandleFunc("/orders", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusCreated) })
		mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
			r.URL.Path = "/orders"
			router.ServeHTTP(w, r)
		})
		if status := postWithKey(router, "1"); status != http.StatusCreated {
			t.Errorf("status %d", status)
		}
	})
}
