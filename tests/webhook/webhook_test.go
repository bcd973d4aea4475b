package webhook_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Even a handler that is always slower than the provider's timeout commits on the first delivery.
func TestHandlerCommitsAfterProviderDisconnects(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		ctx, cancel := context.WithCancel(t.Context())
		handler := webhook.Handler(db, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
			cancel()
			return store(tx, event)
		})
		handler.ServeHTTP(httptest.NewRecorder(), gormtest.Stripe(1, 1).Request(secret).WithContext(ctx))
		gormtest.RequireKey(t, db, "stripe", gormtest.Stripe(1, 1).EventID)
	})
}

func TestAPILogsFailuresButNotDisconnects(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &errorLog{Interface: logger.Discard}
		db := open(t).Session(&gorm.Session{Logger: logs})
		for _, disconnects := range []bool{true, false} {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			if disconnects {
				cancel()
			}
			r := httptest.NewRequest(http.MethodPost, "/", http.NoBody).WithContext(ctx)
			r.Header.Set("Idempotency-Key", "1")
			webhook.IdempotencyKey(db, sameOwner)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if disconnects {
					t.Error("the handler started after its client had left")
				}
				_, _ = w.Write(make([]byte, 2<<20)) // This exceeds the limit for stored responses.
			})).ServeHTTP(httptest.NewRecorder(), r)
			wantLog := !disconnects
			gotLog := len(logs.lines) > 0
			if gotLog != wantLog {
				t.Errorf("client disconnects=%v: got log %q, want an entry: %v", disconnects, logs.lines, wantLog)
			}
		}
	})
}

func TestAPI(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		runs := 0
		handler := webhook.IdempotencyKey(db, func(r *http.Request) string { return r.Header.Get("Authorization") })(
			http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				runs++
				var status int
				if err := json.NewDecoder(r.Body).Decode(&status); err != nil {
					t.Error(err)
				}
				if err := db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(runs), Amount: status}).Error; err != nil {
					t.Error(err)
				}
				w.Header().Set("Set-Cookie", "a=b")
				w.Header().Set("X-Run", fmt.Sprint(runs))
				w.WriteHeader(status)
				fmt.Fprint(w, "run ", runs)
			}),
		)
		for i, c := range []struct {
			method, path, owner, key, body string
			status                         int
			text                           string
		}{
			{method: "POST", path: "/a", owner: "me", key: "1", body: "201", status: 201, text: "run 1 1a=b"},
			{method: "POST", path: "/a", owner: "me", key: "1", body: "201", status: 201, text: "run 1 1true"},
			{method: "POST", path: "/a", owner: "you", key: "1", body: "201", status: 201, text: "run 2 2a=b"},
			{method: "POST", path: "/b", owner: "me", key: "1", body: "201", status: 201, text: "run 3 3a=b"},
			{method: "PUT", path: "/a", owner: "me", key: "1", body: "404", status: 404, text: "run 4 4a=b"},
			{method: "PUT", path: "/a", owner: "me", key: "1", body: "404", status: 404, text: "run 4 4true"},
			{method: "POST", path: "/a", owner: "me", key: "2", body: "408", status: 408, text: "run 5 5a=b"},
			{method: "POST", path: "/a", owner: "me", key: "2", body: "408", status: 408, text: "run 6 6a=b"},
			{
				method: "POST",
				path:   "/a",
				owner:  "me",
				key:    "1",
				body:   "202",
				status: 422,
				text:   `{"title":"Unprocessable Entity","status":422,"detail":"This idempotency key was already used with a different request."}`,
			},
		} {
			w := send(handler, c.method, c.path, c.body, "Authorization", c.owner, "Idempotency-Key", c.key)
			headers := w.Header().Get("X-Run") + w.Header().Get("Set-Cookie") + w.Header().Get("Idempotent-Replayed")
			text := strings.TrimSpace(w.Body.String() + " " + headers)
			if w.Code != c.status || text != c.text {
				t.Errorf("request %d: got %d %q, want %d %q", i, w.Code, text, c.status, c.text)
			}
		}
		requireAmounts(t, db, 201, 201, 201, 404)
	})
}
