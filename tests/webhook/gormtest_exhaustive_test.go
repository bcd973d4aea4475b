//go:build exhaustive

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

// accounts and movements are repositories that each hold their own *gorm.DB, and are unaware of transactions.
type accounts struct{ db *gorm.DB }

func (a accounts) pay(ctx context.Context, p payment) error {
	return a.db.WithContext(ctx).Create(&p).Error
}

type movements struct{ db *gorm.DB }

func (m movements) record(ctx context.Context, amount int) error {
	return m.db.WithContext(ctx).Create(&movement{Amount: amount}).Error
}

// existing is a typical application endpoint: it verifies, decodes, writes through its repositories, and responds.
func existing(db *gorm.DB) http.Handler {
	accounts := accounts{db: db}
	movements := movements{db: db}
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
		if err := errors.Join(accounts.pay(r.Context(), p), movements.record(r.Context(), p.Amount)); err != nil {
			http.Error(w, "try again", http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, "thanks for ", p.ID)
	})
}

// EventID deduplicates an endpoint that writes through two repositories. Wrapping it twice is harmless.
func TestEventIDPassesHammerAndCrashPoints(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, times := range map[string]int{"once": 1, "twice": 2} {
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

// Handler and IdempotencyKey pass the checks that gormtest offers for an application's handlers.
func TestHandlersPassHammerAndCrashPoints(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, deliver := range map[string]gormtest.Deliver{
			"endpoint": gormtest.Serve(
				func(db *gorm.DB) http.Handler { return webhook.Handler(db, webhook.Stripe(secret), store) },
				func(event int) *http.Request { return gormtest.Stripe(event, 1).Request(secret) },
			),
			"middleware": gormtest.Serve(
				func(db *gorm.DB) http.Handler {
					return webhook.IdempotencyKey(db, sameOwner)(http.HandlerFunc(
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
