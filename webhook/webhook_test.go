package webhook_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"

type payment struct {
	ID     string `gorm:"primaryKey"`
	Amount int
}

// open returns a new database of the kind that the enclosing testdb.Each selects.
func open(t testing.TB) *gorm.DB {
	t.Helper()
	return openWith(t, idempotency.Config{})
}

func openWith(t testing.TB, config idempotency.Config) *gorm.DB {
	t.Helper()
	database := testdb.Of(t)
	db, err := gorm.Open(database.Dialector(database.DSN(t)), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	if err := db.Use(idempotency.New(config)); err != nil {
		t.Fatal(err)
	}
	if err := db.AutoMigrate(&payment{}); err != nil {
		t.Fatal(err)
	}
	return db
}

func store(tx *gorm.DB, event webhook.Event) error {
	var p payment
	if err := event.Decode(&p); err != nil {
		return err
	}
	return tx.Create(&p).Error
}

// Both keep the promise under the tests that gormtest has for anybody's handler.
func TestHandlersKeepThePromise(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, deliver := range map[string]gormtest.Deliver{
			"endpoint": gormtest.Serve(
				func(db *gorm.DB) http.Handler { return webhook.Handler(db, webhook.Stripe(secret), store) },
				func(event int) *http.Request { return gormtest.Stripe(event, 1).Request(secret) },
			),
			"middleware": gormtest.Serve(
				func(db *gorm.DB) http.Handler {
					return webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(http.HandlerFunc(
						func(w http.ResponseWriter, r *http.Request) {
							if db.WithContext(r.Context()).Create(&payment{ID: r.FormValue("id")}).Error != nil {
								w.WriteHeader(http.StatusInternalServerError)
							}
						}))
				},
				func(event int) *http.Request {
					r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(fmt.Sprint("id=", event)))
					r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
					r.Header.Set("Idempotency-Key", fmt.Sprint(event))
					return r
				},
			),
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				gormtest.Hammer(t, open(t), deliver)
				gormtest.CrashPoints(t, open(t), deliver)
				recorder := gormtest.Record(t, open(t))
				if _, err := deliver(t.Context(), recorder.DB(), 0); err != nil {
					t.Error(err)
				}
			})
		}
	})
}

// A handler that is always slower than its sender waits takes effect at the first delivery.
func TestSenderThatStopsWaiting(t *testing.T) {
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

// errorLog keeps what a logger is told by Error.
type errorLog struct {
	logger.Interface

	lines []string
}

func (l *errorLog) Error(_ context.Context, _ string, about ...any) {
	l.lines = append(l.lines, fmt.Sprint(about...))
}

// An operator is told why a request failed, and not that a client went away.
func TestWhatIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &errorLog{Interface: logger.Discard}
		db := open(t).Session(&gorm.Session{Logger: logs})
		for _, goesAway := range []bool{true, false} {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			r := httptest.NewRequest(http.MethodPost, "/", http.NoBody).WithContext(ctx)
			r.Header.Set("Idempotency-Key", "1")
			webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if goesAway {
					cancel()
					return
				}
				_, _ = w.Write(make([]byte, 2<<20)) // more than can be stored
			})).ServeHTTP(httptest.NewRecorder(), r)
			if logged := len(logs.lines) > 0; logged == goesAway {
				t.Errorf("the client goes away: %v; logged: %q", goesAway, logs.lines)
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
				err := json.NewDecoder(r.Body).Decode(&status)
				if err := errors.Join(err, db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(runs), Amount: status}).Error); err != nil {
					t.Error(err)
				}
				w.Header().Set("Set-Cookie", "a=b")
				w.Header().Set("X-Run", fmt.Sprint(runs))
				w.WriteHeader(status)
				fmt.Fprint(w, "run ", runs)
			}),
		)
		send := func(method, path, owner, key, body string) (status int, text string) {
			r := httptest.NewRequest(method, path, strings.NewReader(body))
			r.Header.Set("Authorization", owner)
			r.Header.Set("Idempotency-Key", key)
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, r)
			return w.Code, strings.TrimSpace(w.Body.String() + " " + w.Header().Get("X-Run") + w.Header().Get("Set-Cookie") + w.Header().Get("Idempotent-Replayed"))
		}
		for i, c := range []struct {
			method, path, owner, key, body string
			status                         int
			text                           string
		}{
			{"POST", "/a", "me", "1", "201", 201, "run 1 1a=b"},
			{"POST", "/a", "me", "1", "201", 201, "run 1 1true"},
			{"POST", "/a", "you", "1", "201", 201, "run 2 2a=b"},
			{"POST", "/b", "me", "1", "201", 201, "run 3 3a=b"},
			{"PUT", "/a", "me", "1", "404", 404, "run 4 4a=b"},
			{"PUT", "/a", "me", "1", "404", 404, "run 4 4true"},
			{"POST", "/a", "me", "2", "401", 401, "run 5 5a=b"},
			{"POST", "/a", "me", "2", "401", 401, "run 6 6a=b"},
			{"POST", "/a", "me", "1", "202", 422, `{"title":"Unprocessable Entity","status":422,"detail":"This id came before with another payload, or for another request."}`},
		} {
			if status, text := send(c.method, c.path, c.owner, c.key, c.body); status != c.status || text != c.text {
				t.Errorf("request %d: %d %q, want %d %q", i, status, text, c.status, c.text)
			}
		}
		var kept []int
		if err := db.Model(&payment{}).Order("id").Pluck("amount", &kept).Error; err != nil || fmt.Sprint(kept) != "[201 201 201 404]" {
			t.Errorf("kept %v: %v", kept, err)
		}
	})
}
