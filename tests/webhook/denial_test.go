package webhook_test

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func countGuess(db *gorm.DB) error { return db.Create(&payment{ID: "wrong PIN"}).Error }

// guard returns one of the two middlewares, with a rule that may be nil. Both take their key from the header Idempotency-Key.
type guard func(db *gorm.DB, rule webhook.CommitRule) middleware

func keyGuard(db *gorm.DB, rule webhook.CommitRule) middleware {
	return webhook.IdempotencyKey(db, sameOwner, webhook.CommitIf(rule))
}

func eventGuard(db *gorm.DB, rule webhook.CommitRule) middleware {
	return webhook.EventID(db, webhook.Sender{Source: "guarded", Verify: acceptAll, ID: webhook.HeaderID("Idempotency-Key"), Commit: rule})
}

// eachGuard runs test with both middlewares, on every database.
func eachGuard(t *testing.T, test func(t *testing.T, protect guard)) {
	for name, protect := range map[string]guard{"IdempotencyKey": keyGuard, "EventID": eventGuard} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) { test(t, protect) })
		})
	}
}

// writeThen returns a handler that calls write, and then respond.
func writeThen(t *testing.T, db *gorm.DB, write func(*gorm.DB) error, respond http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := write(db.WithContext(r.Context())); err != nil {
			t.Error(err)
		}
		respond(w, r)
	}
}

// statusBehind sends a request to handler behind protect, and returns the response's status.
func statusBehind(protect middleware, handler http.Handler) int {
	return send(protect(handler), http.MethodPost, "/", "", "Idempotency-Key", "k").Code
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
	eachGuard(t, func(t *testing.T, protect guard) {
		plain := open(t)
		plain.Create(&payment{ID: "account"})
		for denial, deny := range denials {
			for name, write := range writes {
				db, log := logged(plain)
				status := statusBehind(protect(db, nil), writeThen(t, db, write, deny))
				if status != http.StatusInternalServerError || !strings.Contains(log.String(), "write to payments") || !strings.Contains(log.String(), "CommitIf") {
					t.Errorf("%s after %s: got %d and the log %q, want 500, the table and the remedies", denial, name, status, log)
				}
			}
		}
		requireAmounts(t, plain, 0)
	})
}

// By default, a webhook stores no client error, so each one can discard a write.
func TestWebhookThatRecordsItsRejectionNeedsARule(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plain := open(t)
		for name, preset := range senders {
			deliver := func(sender webhook.Sender, handler http.Handler) (status int, log string) {
				db, lines := logged(plain)
				response := httptest.NewRecorder()
				webhook.EventID(db, sender)(handler).ServeHTTP(response, signedRequest(name, name, time.Now()))
				return response.Code, lines.String()
			}
			reject := withStatus(http.StatusBadRequest)
			record := writeThen(t, plain, func(db *gorm.DB) error { return db.Create(&payment{ID: name}).Error }, reject)

			if status, _ := deliver(preset.sender, reject); status != http.StatusBadRequest {
				t.Errorf("%s without a write: got %d, want 400", name, status)
			}
			if status, log := deliver(preset.sender, record); status != http.StatusInternalServerError || !strings.Contains(log, "Sender.Commit") {
				t.Errorf("%s: got %d and the log %q, want 500 and the remedy", name, status, log)
			}
			committing := preset.sender
			committing.Commit = func(status int, _ http.Header, _ []byte) bool { return status < 300 || status == 400 }
			if status, _ := deliver(committing, record); status != http.StatusBadRequest {
				t.Errorf("%s with a rule: got %d, want 400", name, status)
			}
		}
		requirePayments(t, plain, slices.Sorted(maps.Keys(senders))...)
	})
}

func TestDenialThatDiscardsNothingStays(t *testing.T) {
	t.Parallel()
	errUndo := errors.New("undo")
	undo := func(db *gorm.DB) error {
		_ = db.Transaction(func(own *gorm.DB) error { return errors.Join(countGuess(own), errUndo) })
		return nil
	}
	eachGuard(t, func(t *testing.T, protect guard) {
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
			if status := statusBehind(protect(db, nil), writeThen(t, db, write, withStatus(http.StatusForbidden))); status != http.StatusForbidden {
				t.Errorf("%s: got %d, want 403", name, status)
			}
		}
		if status := statusBehind(protect(db, nil), writeThen(t, db, countGuess, withStatus(http.StatusRequestTimeout))); status != http.StatusRequestTimeout {
			t.Errorf("got %d, want 408, which is no denial", status)
		}
		rejecting := func(status int, _ http.Header, _ []byte) bool { return status < http.StatusBadRequest }
		if status := statusBehind(protect(db, rejecting), writeThen(t, db, countGuess, withStatus(http.StatusForbidden))); status != http.StatusForbidden {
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
	eachGuard(t, func(t *testing.T, protect guard) {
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
			if status := statusBehind(protect(db, nil), writeThen(t, db, countGuess, test.respond)); status != test.want {
				t.Errorf("got %d, want %d", status, test.want)
			}
			requirePayments(t, db)
		}

		statusBehind(protect(db, func(int, http.Header, []byte) bool { return true }), writeThen(t, db, countGuess, soldOut))
		requirePayments(t, db, "wrong PIN")
	})
}
