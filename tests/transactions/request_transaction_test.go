package transactions

import (
	"context"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests cover the section "A transaction for each request" of docs/http-middleware.md.

type requestTxKey struct{}

// inTransaction is an application's middleware. It responds after its commit.
func inTransaction(db *gorm.DB, next func(r *http.Request) error) http.Handler {
	return respondingToRequest(func(r *http.Request) error {
		return db.WithContext(r.Context()).Transaction(func(tx *gorm.DB) error {
			return next(r.WithContext(context.WithValue(r.Context(), requestTxKey{}, tx)))
		})
	})
}

func respondingToRequest(handle func(r *http.Request) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if handle(r) != nil {
			http.Error(w, "cannot create the order", http.StatusInternalServerError)
		}
	}
}

func requestTx(ctx context.Context) *gorm.DB {
	return ctx.Value(requestTxKey{}).(*gorm.DB).WithContext(ctx)
}

// failingFirstCommit returns a handler that writes an order. In its first run, it also dooms the commit of tx.
func failingFirstCommit(t *testing.T, db *gorm.DB) func(tx *gorm.DB) error {
	doom := func(tx *gorm.DB) {
		fixture.KillSession(t, db.WithContext(idempotency.WithoutScope(t.Context())), uint32(fixture.SessionID(t, tx)))
	}
	if testdb.Of(t).Has(testdb.DeferredConstraints) {
		fixture.MustExec(t, db, "CREATE TABLE invoices (order_id bigint REFERENCES orders DEFERRABLE INITIALLY DEFERRED)")
		doom = func(tx *gorm.DB) { fixture.MustExec(t, tx, "INSERT INTO invoices VALUES (-1)") }
	}
	runs := 0
	return func(tx *gorm.DB) error {
		fixture.RequireNoError(t, fixture.WriteOrder(tx))
		runs++
		if runs == 1 {
			doom(tx)
		}
		return nil
	}
}

// ordersAfterARetry checks that the first request fails and its retry succeeds, and returns the number of orders.
func ordersAfterARetry(t *testing.T, db *gorm.DB, endpoint http.Handler) int64 {
	t.Helper()
	fixture.RequireError(t, fixture.PostEvent(t.Context(), "e", endpoint), fixture.ErrNotAcknowledged)
	fixture.RequireNoError(t, fixture.PostEvent(t.Context(), "e", endpoint))
	return fixture.CountOrders(t, db, "e")
}

func TestRequestsTransactionSurvivesAFailedCommit(t *testing.T) {
	t.Parallel()
	orders := map[string]func(db *gorm.DB, handler func(*gorm.DB) error) http.Handler{
		"inside IdempotencyKey": func(db *gorm.DB, handler func(*gorm.DB) error) http.Handler {
			return webhook.IdempotencyKey(db, fixture.AnyClient)(inTransaction(db, func(r *http.Request) error { return handler(requestTx(r.Context())) }))
		},
		"inside EventID": func(db *gorm.DB, handler func(*gorm.DB) error) http.Handler {
			return webhook.EventID(db, fixture.TrustedSender)(inTransaction(db, func(r *http.Request) error { return handler(requestTx(r.Context())) }))
		},
		"around Do": func(db *gorm.DB, handler func(*gorm.DB) error) http.Handler {
			return inTransaction(db, func(r *http.Request) error { return fixture.ViaDo(requestTx(r.Context()), "e", handler) })
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, endpoint := range orders {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			if got := ordersAfterARetry(t, db, endpoint(db, failingFirstCommit(t, db))); got != 1 {
				t.Errorf("%s: got %d orders, want 1", name, got)
			}
		}
	})
}

// aroundMiddleware is the wrong order.
func aroundMiddleware(db *gorm.DB, handle func(r *http.Request) error) http.Handler {
	protected := webhook.IdempotencyKey(db, fixture.AnyClient)(respondingToRequest(handle))
	return inTransaction(db, func(r *http.Request) error { return fixture.PostEvent(r.Context(), "e", protected) })
}

func TestRequestsTransactionAroundTheMiddlewareIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		endpoint := aroundMiddleware(db, func(r *http.Request) error { return fixture.WriteOrder(requestTx(r.Context())) })
		fixture.RequireError(t, fixture.PostEvent(t.Context(), "e", endpoint), fixture.ErrNotAcknowledged)
		fixture.AssertErrorsLogged(t, logs, "with it; begin that transaction inside the handler", "returned 500")
	})
}

func TestWithoutScopeLosesTheWritesOfARequestsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		handler := failingFirstCommit(t, db)
		endpoint := aroundMiddleware(db, func(r *http.Request) error { return handler(requestTx(idempotency.WithoutScope(r.Context()))) })
		if got := ordersAfterARetry(t, db, endpoint); got != 0 {
			t.Errorf("got %d orders, want none: the manual says that the retry is replayed", got)
		}
	}, testdb.RowLocks)
}

func TestContextOnlyLosesTheWritesOfARequestsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		handler := failingFirstCommit(t, db)
		endpoint := aroundMiddleware(db, func(r *http.Request) error { return handler(r.Context().Value(requestTxKey{}).(*gorm.DB)) })
		if got := ordersAfterARetry(t, db, endpoint); got != 0 {
			t.Errorf("got %d orders, want none: the manual says that the retry is replayed", got)
		}
	}, testdb.RowLocks)
}
