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

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

type movement struct {
	ID     int
	Amount int
}

// accounts and movements are stores with a handle each, which know of no transaction.
type accounts struct{ db *gorm.DB }

func (a accounts) pay(ctx context.Context, p payment) error {
	return a.db.WithContext(ctx).Create(&p).Error
}

type movements struct{ db *gorm.DB }

func (m movements) note(ctx context.Context, amount int) error {
	return m.db.WithContext(ctx).Create(&movement{Amount: amount}).Error
}

// existing is an endpoint as an application has it: it verifies, decodes, writes by its stores, and answers.
func existing(db *gorm.DB) http.Handler {
	accounts, movements := accounts{db}, movements{db}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err := errors.Join(err, webhook.Stripe(secret).Verify(r.Header, body)); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		var p payment
		if err := (webhook.Event{Body: body}).Decode(&p); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if err := errors.Join(accounts.pay(r.Context(), p), movements.note(r.Context(), p.Amount)); err != nil {
			http.Error(w, "try again", http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, "thanks for ", p.ID)
	})
}

// One line gives an endpoint with two stores the promise. Another one around all routes does no harm.
func TestExistingEndpoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, times := range map[string]int{"once": 1, "mounted twice": 2} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				deliver := gormtest.Serve(
					func(db *gorm.DB) (handler http.Handler) {
						handler = existing(db)
						for range times {
							handler = webhook.EventID(db, webhook.Stripe(secret))(handler)
						}
						return handler
					},
					func(event int) *http.Request { return gormtest.Stripe(event, 1).Request(secret) },
				)
				migrated := func() *gorm.DB {
					db := open(t)
					if err := db.AutoMigrate(&movement{}); err != nil {
						t.Fatal(err)
					}
					return db
				}
				gormtest.Hammer(t, migrated(), deliver)
				gormtest.CrashPoints(t, migrated(), deliver)
			})
		}
	})
}

// A 2xx is kept. After any other answer senders deliver again, so everything is undone.
func TestAnswersOfAnExistingEndpoint(t *testing.T) {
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
			Challenge: func(body []byte) ([]byte, bool) { return nil, string(body) == "anybody there?" },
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
			status   int // 0: cut off
			replayed string
			runs     int
		}{
			{`{"id":1,"status":204,"attempt":1}`, 204, "", 1},
			{`{"id":1,"status":204,"attempt":2}`, 204, "true", 1},
			{`{"id":1,"status":200,"attempt":3}`, 422, "", 1},
			{`{"id":2,"status":404}`, 404, "", 2},
			{`{"id":2,"status":404}`, 404, "", 3},
			{`{"id":3,"status":302}`, 302, "", 4},
			{`{"id":4,"status":0}`, 0, "", 5},
			{`{"id":4,"status":0}`, 0, "", 6},
			{`{"status":200}`, 400, "", 6},
			{`forged`, 401, "", 6},
			{"anybody there?", 200, "", 7},
			{"anybody there?", 200, "", 8},
		} {
			r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(c.body))
			if c.body == "forged" {
				r.Header.Set("Forged", "yes")
			}
			w := httptest.NewRecorder()
			func() {
				defer func() {
					if recover() != nil {
						w.Code = 0
					}
				}()
				handler.ServeHTTP(w, r)
			}()
			if w.Code != c.status || w.Header().Get("Idempotent-Replayed") != c.replayed || runs != c.runs {
				t.Errorf("request %d: %d %v %s after %d runs", i, w.Code, w.Header(), w.Body, runs)
			}
			if c.body == "anybody there?" && w.Body.String() != "yes, to "+c.body {
				t.Errorf("the handler read %q", w.Body)
			}
		}
		for _, method := range []string{http.MethodGet, http.MethodHead} {
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, httptest.NewRequest(method, "/?challenge=1", http.NoBody))
			if w.Code != http.StatusOK {
				t.Errorf("the question by %s is answered %d", method, w.Code)
			}
		}
		var kept []int
		if err := db.Model(&payment{}).Pluck("amount", &kept).Error; err != nil || fmt.Sprint(kept) != "[204]" {
			t.Errorf("kept %v: %v", kept, err)
		}
	})
}

// Nobody gets past the verification: neither by a question that is not signed, nor by another middleware around.
func TestRequestsThatNobodySigned(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		router := http.NewServeMux()
		for path, sender := range map[string]webhook.Sender{"/clerk": webhook.StandardWebhooks("clerk", secret), "/stripe": webhook.Stripe(secret)} {
			router.Handle(path, webhook.EventID(db, sender)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("it runs") })))
		}
		everywhere := webhook.IdempotencyKey(db, func(*http.Request) string { return "anybody" }, webhook.Optional())(router)
		for path, c := range map[string]struct {
			header string
			status int
		}{"/clerk": {"Webhook-Challenge", 200}, "/stripe": {"Idempotency-Key", 401}} {
			r := httptest.NewRequest(http.MethodPost, path, strings.NewReader(`{"id":"forged"}`))
			r.Header.Set(c.header, "x")
			w := httptest.NewRecorder()
			everywhere.ServeHTTP(w, r)
			if w.Code != c.status || (w.Header().Get("Webhook-Challenge-Response") == "") != (path == "/stripe") {
				t.Errorf("%s: %d %v", path, w.Code, w.Header())
			}
		}
	})
}

// A batch endpoint asks its own router for each order. Each takes effect once, and with the batch.
func TestRequestsInsideARequest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })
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
			if got := post(t.Context(), "/batch", "batch"); got != want {
				t.Errorf("the batch is answered %q", got)
			}
		}
		if got := post(t.Context(), "/orders", "b"); got != "2" || runs != 2 {
			t.Errorf("order b is answered %q after %d runs", got, runs)
		}
	})
}

// Some routers go on behind the handler, and would run nothing the second time. So it runs once for each request, and
// the log says what the database has failed.
func TestAnExistingHandlerRunsOnceForARequest(t *testing.T) {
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
	if runs != 1 || w.Code != http.StatusInternalServerError || !strings.Contains(logs.String(), "40P01") || !strings.Contains(logs.String(), "was answered 500") {
		t.Errorf("%d runs, answered %d, log %q", runs, w.Code, logs)
	}
}
