package decisions

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These cases do not fit the table of package failuresuite.

func TestRejectionInWithBeforeIsNotHidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		deliver := func(result error) error {
			return deliverPayload(db, "e", fixture.MustNotRun(t), idempotency.WithBefore(func(ctx context.Context, _ string) error {
				fixture.AssertError(t, fixture.WriteOrder(db.WithContext(ctx)), idempotency.ErrRefused)
				return result
			}))
		}
		fixture.AssertDecision(t, deliver(idempotency.ErrSkip), idempotency.Retry)
		if err := deliver(fixture.ErrRollback); err != fixture.ErrRollback { //nolint:errorlint // The call must not wrap it.
			t.Errorf("got %v, want the function's own error", err)
		}
		fixture.AssertErrorsLogged(t, logs, "create on orders", "create on orders")
	})
}

// databaseLogger writes the order "logged" for each error.
type databaseLogger struct {
	logger.Interface

	t  *testing.T
	db *gorm.DB
}

func withDatabaseLogger(t *testing.T, db *gorm.DB) *gorm.DB {
	return db.Session(&gorm.Session{Logger: databaseLogger{Interface: logger.Discard, t: t, db: db}})
}

func (l databaseLogger) Error(ctx context.Context, _ string, _ ...any) {
	ctx, cancel := context.WithTimeout(ctx, fixture.LongTimeout)
	defer cancel()
	fixture.AssertNoError(l.t, fixture.InsertOrder(l.db.WithContext(ctx), "logged"))
}

func TestRejectionIsLoggedOnceAfterTheRollback(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		other := fixture.OpenDB(t, fixture.DBOptions{})
		defer fixture.AssertOrderCount(t, db, "logged", 1)
		defer func() { _ = recover() }()
		_ = fixture.ViaDo(withDatabaseLogger(t, db), "outer", func(tx *gorm.DB) error {
			return fixture.ViaDo(tx, "inner", func(tx *gorm.DB) error { panic(fixture.WriteOrder(other.WithContext(tx.Statement.Context))) })
		})
	})
}

func TestFailedAddIsLoggedWithoutASecondConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		outbox, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, fixture.ViaDo(withDatabaseLogger(t, db), "e", func(tx *gorm.DB) error {
			fixture.AssertError(t, outbox.Add(tx, inbox.Message{Source: "mail"}), idempotency.ErrInvalidKey)
			return nil
		}))
		fixture.AssertOrderCount(t, db, "logged", 1)
	})
}

// These failures recur in every delivery, and the skip discards nothing that the handler wanted to keep.
func TestSkipAfterTheHandlersOwnCancellationOrRollbackStands(t *testing.T) {
	t.Parallel()
	steps := map[string]func(store *gorm.DB) error{
		"cancelled read": func(store *gorm.DB) error {
			ctx, cancel := context.WithCancel(store.Statement.Context)
			cancel()
			return store.WithContext(ctx).Find(new([]fixture.Order)).Error
		},
		"Rollback of Tx": func(store *gorm.DB) error {
			raw, err := idempotency.Tx(store)
			fixture.AssertNoError(t, err)
			return raw.Rollback()
		},
		"rollback that discards another handle's write": func(store *gorm.DB) error {
			return store.Transaction(func(own *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(own), fixture.WriteOrder(store), fixture.ErrRollback)
			})
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, step := range steps {
			err := fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				if step(db.WithContext(tx.Statement.Context)) != nil {
					return idempotency.ErrSkip
				}
				return nil
			})
			if err != idempotency.ErrSkip { //nolint:errorlint // The call must not wrap it.
				t.Errorf("%s: got %v, want ErrSkip itself", name, err)
			}
		}
	})
}

func TestMiddlewareLogsThatPermanentWasOverruled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		endpoint := webhook.EventID(db, fixture.TrustedSender)(respondingWithError(db, func(tx *gorm.DB) error {
			expired, cancel := context.WithTimeout(tx.Statement.Context, 0)
			defer cancel()
			return idempotency.Permanent(fmt.Errorf("%s: %w", fixture.Secret, tx.WithContext(expired).Raw("SELECT 1").Row().Err()))
		}))
		assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusInternalServerError)
		fixture.AssertErrorsLogged(t, logs, "its ErrSkip or Permanent was overruled")
		if lines := logs.LinesAt("error"); strings.Contains(fmt.Sprint(lines), fixture.Secret) {
			t.Errorf("got %q, want no text of the handler's error", lines)
		}
	})
}

func TestMiddlewareKeepsPermanentForAnotherServicesError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		refused := &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
		endpoint := webhook.EventID(db, fixture.TrustedSender)(respondingWithError(db, func(*gorm.DB) error { return idempotency.Permanent(refused) }))
		assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusUnprocessableEntity)
	})
}

func assertStatus(t *testing.T, got, want int) {
	t.Helper()
	if got != want {
		t.Errorf("got status %d, want %d", got, want)
	}
}

// A handler writes an order, and then meets a key that another process holds.
func TestResponseToAnInnerCallInFlightIsNotStored(t *testing.T) {
	t.Parallel()
	commitsEverything := webhook.CommitIf(func(int, http.Header, []byte) bool { return true })
	innerClient := func(*http.Request) string { return "inner" }
	steps := map[string]func(db *gorm.DB) http.Handler{
		"Error": func(db *gorm.DB) http.Handler {
			return respondingWithError(db, func(tx *gorm.DB) error { return fixture.ViaDo(tx, "payment", fixture.NoopHandler) })
		},
		"Error behind a second middleware": func(db *gorm.DB) http.Handler {
			return webhook.EventID(db, fixture.TrustedSender)(respondingWithError(db, func(tx *gorm.DB) error { return fixture.ViaDo(tx, "payment", fixture.NoopHandler) }))
		},
		"a second middleware": func(db *gorm.DB) http.Handler {
			return webhook.IdempotencyKey(db, innerClient)(respondingWithError(db, fixture.NoopHandler))
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, step := range steps {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				logs := &fixture.LogRecorder{}
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
				endpoint := webhook.IdempotencyKey(db, fixture.AnyClient, commitsEverything)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					fixture.AssertNoError(t, fixture.WriteOrder(db.WithContext(r.Context())))
					step(db).ServeHTTP(w, r)
				}))
				releasePayment := testsql.HoldKey(t, dsn, "s", "payment")
				const innerID = `POST / "inner" e`
				releaseRequest := testsql.HoldKey(t, dsn, "http", innerID)

				first := postForResponse(t.Context(), "e", endpoint)
				assertStatus(t, first.Code, http.StatusConflict)
				if first.Header().Get("Retry-After") == "" {
					t.Error("the response has no Retry-After")
				}
				fixture.AssertOrderCount(t, db, "e", 0)
				if warnings := logs.LinesAt("warn"); !strings.Contains(fmt.Sprint(warnings), "an inner call was in flight") {
					t.Errorf("got the warnings %q, want the cause", warnings)
				}

				releasePayment()
				releaseRequest()
				fixture.RequireNoError(t, idempotency.Forget(t.Context(), db, "http", innerID)) // Its payload differs.
				assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusOK)
				fixture.AssertOrderCount(t, db, "e", 1)
			})
		}
	}, testdb.RowLocks)
}

func TestHandlersOwnResponseToACallInFlightDecides(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		testsql.HoldKey(t, dsn, "s", "payment")
		for status, stored := range map[int]int64{http.StatusConflict: 1, http.StatusServiceUnavailable: 0} {
			id := fmt.Sprint(status)
			endpoint := webhook.IdempotencyKey(db, fixture.AnyClient)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				fixture.AssertNoError(t, fixture.InsertOrder(db.WithContext(r.Context()), id))
				fixture.AssertError(t, fixture.ViaDo(db.WithContext(r.Context()), "payment", fixture.NoopHandler), idempotency.ErrInFlight)
				w.WriteHeader(status)
			}))
			assertStatus(t, postForResponse(t.Context(), id, endpoint).Code, status)
			fixture.AssertOrderCount(t, db, id, stored)
		}
	}, testdb.RowLocks)
}

// The handler reports each item's error in its own response, so the 409 of webhook.Error is not the request's.
func TestItemInFlightDoesNotRollBackTheRequest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		testsql.HoldKey(t, dsn, "s", "payment")
		endpoint := webhook.IdempotencyKey(db, fixture.AnyClient)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fixture.AssertNoError(t, fixture.WriteOrder(db.WithContext(r.Context())))
			item := httptest.NewRecorder()
			webhook.Error(item, r, fixture.ViaDo(db.WithContext(r.Context()), "payment", fixture.NoopHandler))
			assertStatus(t, item.Code, http.StatusConflict)
			w.WriteHeader(http.StatusMultiStatus)
		}))
		assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusMultiStatus)
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.RowLocks)
}

// The table of package failuresuite checks the same for Permanent.
func TestRejectionByErrorCommitsBehindIdempotencyKey(t *testing.T) {
	t.Parallel()
	statuses := map[error]int{webhook.ErrBody: http.StatusBadRequest, idempotency.ErrDigestMismatch: http.StatusUnprocessableEntity}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for rejection, status := range statuses {
			id := fmt.Sprint(status)
			endpoint := webhook.IdempotencyKey(db, fixture.AnyClient)(respondingWithError(db, func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.InsertOrder(tx, id))
				return rejection
			}))
			for range 2 {
				assertStatus(t, postForResponse(t.Context(), id, endpoint).Code, status)
				fixture.AssertOrderCount(t, db, id, 1)
			}
		}
	})
}
