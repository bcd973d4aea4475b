package webhook_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Providers redeliver after any response other than a 2xx, so those responses roll back.
func TestEventIDCommitsOnly2xx(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		bank := webhook.Sender{
			Source: "bank", ID: webhook.FieldID("id"), Ignore: []string{"/attempt"},
			Verify: func(header http.Header, _ []byte) error {
				if header.Get("Forged") != "" {
					return errors.New("forged")
				}
				return nil
			},
			Reply: func(_ http.Header, body []byte) *webhook.Reply {
				if string(body) == "anybody there?" {
					return &webhook.Reply{}
				}
				return nil
			},
		}
		runs := 0
		handler := webhook.EventID(db, bank)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			runs++
			body, _ := io.ReadAll(r.Body)
			var event struct{ Status int }
			if (webhook.Event{Body: body}).Decode(&event) != nil {
				fmt.Fprint(w, "yes, to ", string(body))
				return
			}
			if err := db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(runs), Amount: event.Status}).Error; err != nil {
				t.Error(err)
			}
			if event.Status == 0 {
				panic(http.ErrAbortHandler)
			}
			w.WriteHeader(event.Status)
		}))
		for i, c := range []struct {
			body     string
			status   int // 0 means that the handler panics.
			replayed string
			runs     int
		}{
			{body: `{"id":1,"status":204,"attempt":1}`, status: 204, runs: 1},
			{body: `{"id":1,"status":204,"attempt":2}`, status: 204, replayed: "true", runs: 1},
			{body: `{"id":1,"status":200,"attempt":3}`, status: 422, runs: 1},
			{body: `{"id":2,"status":404}`, status: 500, runs: 2}, // The 404 would discard a write.
			{body: `{"id":2,"status":404}`, status: 500, runs: 3},
			{body: `{"id":3,"status":302}`, status: 302, runs: 4},
			{body: `{"id":4,"status":0}`, status: 0, runs: 5},
			{body: `{"id":4,"status":0}`, status: 0, runs: 6},
			{body: `{"status":200}`, status: 400, runs: 6},
			{body: `forged`, status: 401, runs: 6},
			{body: "anybody there?", status: 200, runs: 7},
			{body: "anybody there?", status: 200, runs: 8},
		} {
			r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(c.body))
			if c.body == "forged" {
				r.Header.Set("Forged", "yes")
			}
			w := httptest.NewRecorder()
			if recovered(func() { handler.ServeHTTP(w, r) }) != nil {
				w.Code = 0
			}
			if w.Code != c.status || w.Header().Get("Idempotent-Replayed") != c.replayed || runs != c.runs {
				t.Errorf("request %d: got %d %v %s after %d runs, want %d with Idempotent-Replayed %q after %d",
					i, w.Code, w.Header(), w.Body, runs, c.status, c.replayed, c.runs)
			}
			if c.body == "anybody there?" && w.Body.String() != "yes, to "+c.body {
				t.Errorf("request %d: got body %q, want %q", i, w.Body, "yes, to "+c.body)
			}
		}
		requireAmounts(t, db, 204)
	})
}

// Neither an unsigned challenge nor an enclosing IdempotencyKey middleware lets a request bypass verification.
func TestUnsignedRequestsSkipHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		router := http.NewServeMux()
		for path, sender := range map[string]webhook.Sender{"/clerk": webhook.StandardWebhooks("clerk", secret), "/stripe": webhook.Stripe(secret)} {
			router.Handle(path, webhook.EventID(db, sender)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the handler ran, want it skipped") })))
		}
		everywhere := webhook.IdempotencyKey(db, func(*http.Request) string { return "anybody" }, webhook.Optional())(router)
		for path, c := range map[string]struct {
			header string
			status int
		}{
			"/clerk":  {header: "Webhook-Challenge", status: 200},
			"/stripe": {header: "Idempotency-Key", status: 401},
		} {
			r := httptest.NewRequest(http.MethodPost, path, strings.NewReader(`{"id":"forged"}`))
			r.Header.Set(c.header, "x")
			w := httptest.NewRecorder()
			everywhere.ServeHTTP(w, r)
			gotChallengeResponse := w.Header().Get("Webhook-Challenge-Response") != ""
			wantChallengeResponse := path == "/clerk"
			if w.Code != c.status || gotChallengeResponse != wantChallengeResponse {
				t.Errorf("%s: got %d %v, want %d and a challenge response: %v", path, w.Code, w.Header(), c.status, wantChallengeResponse)
			}
		}
	})
}

// A batch endpoint calls its own router for each order. Each order is processed once, and commits with the batch.
func TestNestedRequests(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, sameOwner)
		router := http.NewServeMux()
		runs := 0
		router.Handle("POST /orders", once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			runs++
			if err := db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(runs)}).Error; err != nil {
				t.Error(err)
			}
			fmt.Fprint(w, runs)
		})))
		post := func(ctx context.Context, path, key string) string {
			r := httptest.NewRequest(http.MethodPost, path, http.NoBody).WithContext(ctx)
			r.Header.Set("Idempotency-Key", key)
			w := httptest.NewRecorder()
			router.ServeHTTP(w, r)
			return w.Body.String()
		}
		router.Handle("POST /batch", once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			for _, key := range []string{"a", "b", "a"} {
				fmt.Fprint(w, post(r.Context(), "/orders", key))
			}
		})))
		for _, want := range []string{"121", "121"} {
			got := post(t.Context(), "/batch", "batch")
			if got != want {
				t.Errorf("batch: got body %q, want %q", got, want)
			}
		}
		got := post(t.Context(), "/orders", "b")
		if got != "2" || runs != 2 {
			t.Errorf(`order b: got body %q after %d runs, want "2" after 2`, got, runs)
		}
	})
}

// Some routers advance past a handler when they call it, and would run nothing the second time. So the handler runs
// once per request, and the database error is logged.
func TestEventIDDoesNotRetryHandler(t *testing.T) {
	t.Parallel()
	db, logs := logged(open(t))
	runs := 0
	handler := webhook.EventID(db, webhook.GitHub(secret))(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		runs++
		if db.WithContext(r.Context()).Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error != nil {
			w.WriteHeader(http.StatusInternalServerError)
		}
	}))
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, gormtest.GitHub(1).Request(secret))
	if w.Code != http.StatusInternalServerError || runs != 1 {
		t.Errorf("got status %d after %d runs, want 500 after 1", w.Code, runs)
	}
	for _, want := range []string{"40P01", "returned 500"} {
		if !strings.Contains(logs.String(), want) {
			t.Errorf("got log %q, want it to contain %q", logs, want)
		}
	}
}
