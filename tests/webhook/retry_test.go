package webhook_test

import (
	"context"
	"errors"
	"net"
	"net/http"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestHandlerIsRetriedOnlyForItsDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		lock := func(tx *gorm.DB) error {
			return tx.Clauses(clause.Locking{Strength: "UPDATE", Options: "NOWAIT"}).Take(&payment{ID: "locked"}).Error
		}
		db.Create(&payment{ID: "locked"})
		holder := db.Begin()
		defer holder.Rollback()
		if err := lock(holder); err != nil {
			t.Fatal(err)
		}
		mailErr := &net.OpError{Op: "read", Err: errors.New("connection reset")}
		for name, c := range map[string]struct {
			fail         func(lockErr error) error
			status, runs int
		}{
			"lock error":      {fail: func(err error) error { return err }, status: http.StatusOK, runs: 2},
			"another service": {fail: func(error) error { return mailErr }, status: http.StatusInternalServerError, runs: 1},
			"timeout": {
				fail:   func(err error) error { return errors.Join(context.DeadlineExceeded, err) },
				status: http.StatusInternalServerError,
				runs:   1,
			},
		} {
			runs := 0
			handler := webhook.Handler(db, webhook.GitHub(secret), func(tx *gorm.DB, _ webhook.Event) error {
				runs++
				if runs > 1 {
					return nil
				}
				return c.fail(tx.Transaction(lock))
			})
			w := deliver(handler, "github", name, "{}")
			if w.Code != c.status || runs != c.runs {
				t.Errorf("%s: got status %d after %d runs, want %d after %d", name, w.Code, runs, c.status, c.runs)
			}
		}
	}, testdb.RowLocks)
}

func TestWithBeforeIsNotRetriedForAnotherService(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		calls := 0
		charge := idempotency.WithBefore(func(context.Context, string) error {
			calls++
			return &net.OpError{Op: "read", Net: "tcp", Err: net.ErrClosed}
		})
		sender := webhook.Sender{Source: "shop", ID: webhook.FieldID("id"), Verify: func(http.Header, []byte) error { return nil }}
		endpoint := webhook.Handler(open(t), sender, func(*gorm.DB, webhook.Event) error { return nil }, charge)
		w := send(endpoint, http.MethodPost, "/", `{"id":1}`)
		if w.Code != http.StatusInternalServerError || calls != 1 {
			t.Errorf("got status %d after %d calls, want 500 after 1", w.Code, calls)
		}
	})
}
