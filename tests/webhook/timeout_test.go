package webhook_test

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestHandlerIsNotRetriedAfterItsTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWith(t, idempotency.Config{HandlerTimeout: 200 * time.Millisecond})
		runs := 0
		handler := webhook.Handler(db, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
			runs++
			err := store(tx, event)
			<-tx.Statement.Context.Done()
			return errors.Join(err, tx.Create(&payment{ID: "late"}).Error)
		})
		w := deliver(handler, "stripe", "", `{"id":"1"}`)
		if w.Code != http.StatusInternalServerError || runs != 1 {
			t.Errorf("got status %d after %d runs, want 500 after 1", w.Code, runs)
		}
		requirePayments(t, db)
	})
}

func TestHandlerIsNotRetriedForQuotedDatabaseErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for _, text := range []string{"Error 1213 (40001): Deadlock found", "database is locked"} {
			runs := 0
			handler := webhook.Handler(db, webhook.Stripe(secret), func(*gorm.DB, webhook.Event) error {
				runs++
				return errors.New(text)
			})
			w := deliver(handler, "stripe", "", `{"id":"1"}`)
			if w.Code != http.StatusInternalServerError || runs != 1 {
				t.Errorf("%q: got status %d after %d runs, want 500 after 1", text, w.Code, runs)
			}
		}
	})
}
