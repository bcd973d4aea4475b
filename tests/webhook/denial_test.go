package webhook_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func countGuess(db *gorm.DB) error { return db.Create(&payment{ID: "wrong PIN"}).Error }

// respondAfter sends a request to a handler that calls write, and then respond. It returns the response's status.
func respondAfter(t *testing.T, db *gorm.DB, write func(*gorm.DB) error, respond http.HandlerFunc, opts ...webhook.Option) int {
	t.Helper()
	handler := webhook.IdempotencyKey(db, sameOwner, opts...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := write(db.WithContext(r.Context())); err != nil {
			t.Error(err)
		}
		respond(w, r)
	}))
	return send(handler, http.MethodPost, "/", "", "Idempotency-Key", "k").Code
}

func withStatus(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
}

func TestDenialThatWouldDiscardAWriteIsRefused(t *testing.T) {
	t.Parallel()
	withRPC := func(kind, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/"+kind)
			fmt.Fprint(w, body)
		}
	}
	denials := map[string]http.HandlerFunc{
		"401":      withStatus(http.StatusUnauthorized),
		"403":      withStatus(http.StatusForbidden),
		"429":      withStatus(http.StatusTooManyRequests),
		"gRPC-Web": withRPC("grpc-web", frame(0x80, "grpc-status:16")),
		"Connect":  withRPC("connect+json", frame(2, `{"error":{"code":"permission_denied"}}`)),

		"gRPC-Web's InvalidArgument": withRPC("grpc-web", frame(0x80, "grpc-status:3")),
		"Connect's not_found":        withRPC("connect+json", frame(2, `{"error":{"code":"not_found"}}`)),
		"another router's 400":       func(w http.ResponseWriter, _ *http.Request) { webhook.Rollback(w, http.StatusBadRequest) },
	}
	writes := map[string]func(*gorm.DB) error{
		"Create":           countGuess,
		"Exec":             func(db *gorm.DB) error { return db.Exec("UPDATE payments SET amount = amount + 1").Error },
		"in a transaction": func(db *gorm.DB) error { return db.Transaction(countGuess) },
		"in an inner call": func(db *gorm.DB) error {
			_, err := idempotency.Do(db, "s", "inner", nil, countGuess)
			return err
		},
	}
	testdb.Each(t, func(t *testing.T) {
		plain := open(t)
		plain.Create(&payment{ID: "account"})
		for denial, deny := range denials {
			for name, write := range writes {
				db, log := logged(plain)
				status := respondAfter(t, db, write, deny)
				if status != http.StatusInternalServerError || !strings.Contains(log.String(), "write to payments") || !strings.Contains(log.String(), "CommitIf") {
					t.Errorf("%s after %s: got %d and the log %q, want 500, the table and the remedies", denial, name, status, log)
				}
			}
		}
		requireAmounts(t, plain, 0)
	})
}

func TestDenialThatDiscardsNothingStays(t *testing.T) {
	t.Parallel()
	errUndo := errors.New("undo")
	undo := func(db *gorm.DB) error {
		_ = db.Transaction(func(own *gorm.DB) error { return errors.Join(countGuess(own), errUndo) })
		return nil
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, write := range map[string]func(*gorm.DB) error{
			"read":        func(db *gorm.DB) error { return db.Find(&[]payment{}).Error },
			"no row":      func(db *gorm.DB) error { return db.Exec("UPDATE payments SET amount = 1 WHERE id = 'none'").Error },
			"rolled back": undo,
			"savepoint":   func(db *gorm.DB) error { return db.Transaction(undo) },
			"inner call": func(db *gorm.DB) error {
				_, err := idempotency.Do(db, "s", "inner", nil, func(tx *gorm.DB) error { return idempotency.Respond(tx, http.StatusOK, 1) })
				return err
			},
		} {
			if status := respondAfter(t, db, write, withStatus(http.StatusForbidden)); status != http.StatusForbidden {
				t.Errorf("%s: got %d, want 403", name, status)
			}
		}
		if status := respondAfter(t, db, countGuess, withStatus(http.StatusRequestTimeout)); status != http.StatusRequestTimeout {
			t.Errorf("got %d, want 408, which is no denial", status)
		}
		rejecting := webhook.CommitIf(func(status int, _ http.Header, _ []byte) bool { return status < http.StatusBadRequest })
		if status := respondAfter(t, db, countGuess, withStatus(http.StatusForbidden), rejecting); status != http.StatusForbidden {
			t.Errorf("got %d, want the 403 that a rule has rejected", status)
		}
		requirePayments(t, db)
	})
}

func TestPermanentErrorRollsBack(t *testing.T) {
	t.Parallel()
	fail := func(err error) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) { webhook.Error(w, r, idempotency.Permanent(err)) }
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		soldOut := fail(errors.New("sold out"))
		nested := webhook.EventID(db, webhook.Sender{Source: "s", Verify: acceptAll, ID: webhook.HeaderID("Idempotency-Key")})(soldOut).ServeHTTP
		for _, test := range []struct {
			respond http.HandlerFunc
			want    int
		}{
			{respond: soldOut, want: http.StatusUnprocessableEntity},
			{respond: fail(webhook.ErrBody), want: http.StatusBadRequest},
			{respond: nested, want: http.StatusUnprocessableEntity},
		} {
			if status := respondAfter(t, db, countGuess, test.respond); status != test.want {
				t.Errorf("got %d, want %d", status, test.want)
			}
			requirePayments(t, db)
		}

		respondAfter(t, db, countGuess, soldOut, webhook.CommitIf(func(int, http.Header, []byte) bool { return true }))
		requirePayments(t, db, "wrong PIN")
	})
}
