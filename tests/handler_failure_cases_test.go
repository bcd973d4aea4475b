package tests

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
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These cases do not fit the table of package failuresuite.

func TestRejectionInWithBeforeIsNotHidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		deliver := func(result error) error {
			return deliverPayload(db, "e", mustNotRun(t), idempotency.WithBefore(func(ctx context.Context, _ string) error {
				assertError(t, writeOrder(db.WithContext(ctx)), idempotency.ErrRefused)
				return result
			}))
		}
		assertDecision(t, deliver(idempotency.ErrSkip), idempotency.Retry)
		if err := deliver(errRollback); err != errRollback { //nolint:errorlint // The call must not wrap it.
			t.Errorf("got %v, want the function's own error", err)
		}
		assertErrorsLogged(t, logs, "create on orders", "create on orders")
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
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	assertNoError(l.t, insertOrder(l.db.WithContext(ctx), "logged"))
}

func TestRejectionIsLoggedOnceAfterTheRollback(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		other := openDB(t, dbOptions{})
		defer assertOrderCount(t, db, "logged", 1)
		defer func() { _ = recover() }()
		_ = viaDo(withDatabaseLogger(t, db), "outer", func(tx *gorm.DB) error {
			return viaDo(tx, "inner", func(tx *gorm.DB) error { panic(writeOrder(other.WithContext(tx.Statement.Context))) })
		})
	})
}

func TestFailedAddIsLoggedWithoutASecondConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		outbox, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		requireNoError(t, viaDo(withDatabaseLogger(t, db), "e", func(tx *gorm.DB) error {
			assertError(t, outbox.Add(tx, inbox.Message{Source: "mail"}), idempotency.ErrInvalidKey)
			return nil
		}))
		assertOrderCount(t, db, "logged", 1)
	})
}

// These failures recur in every delivery, and the skip discards nothing that the handler wanted to keep.
func TestSkipAfterTheHandlersOwnCancellationOrRollbackStands(t *testing.T) {
	t.Parallel()
	steps := map[string]func(store *gorm.DB) error{
		"cancelled read": func(store *gorm.DB) error {
			ctx, cancel := context.WithCancel(store.Statement.Context)
			cancel()
			return store.WithContext(ctx).Find(new([]order)).Error
		},
		"Rollback of Tx": func(store *gorm.DB) error {
			raw, err := idempotency.Tx(store)
			assertNoError(t, err)
			return raw.Rollback()
		},
		"rollback that discards another handle's write": func(store *gorm.DB) error {
			return store.Transaction(func(own *gorm.DB) error { return errors.Join(writeOrder(own), writeOrder(store), errRollback) })
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for name, step := range steps {
			err := viaDo(db, name, func(tx *gorm.DB) error {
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
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		endpoint := webhook.EventID(db, trustedSender)(respondingWithError(db, func(tx *gorm.DB) error {
			expired, cancel := context.WithTimeout(tx.Statement.Context, 0)
			defer cancel()
			return idempotency.Permanent(fmt.Errorf("%s: %w", secret, tx.WithContext(expired).Raw("SELECT 1").Row().Err()))
		}))
		assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusInternalServerError)
		assertErrorsLogged(t, logs, "its ErrSkip or Permanent was overruled")
		if lines := logs.linesAt("error"); strings.Contains(fmt.Sprint(lines), secret) {
			t.Errorf("got %q, want no text of the handler's error", lines)
		}
	})
}

func TestMiddlewareKeepsPermanentForAnotherServicesError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		refused := &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
		endpoint := webhook.EventID(db, trustedSender)(respondingWithError(db, func(*gorm.DB) error { return idempotency.Permanent(refused) }))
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
			return respondingWithError(db, func(tx *gorm.DB) error { return viaDo(tx, "payment", noopHandler) })
		},
		"Error behind a second middleware": func(db *gorm.DB) http.Handler {
			return webhook.EventID(db, trustedSender)(respondingWithError(db, func(tx *gorm.DB) error { return viaDo(tx, "payment", noopHandler) }))
		},
		"a second middleware": func(db *gorm.DB) http.Handler {
			return webhook.IdempotencyKey(db, innerClient)(respondingWithError(db, noopHandler))
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, step := range steps {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				logs := &logRecorder{}
				db := openDB(t, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: logs}})
				endpoint := webhook.IdempotencyKey(db, anyClient, commitsEverything)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					assertNoError(t, writeOrder(db.WithContext(r.Context())))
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
				assertOrderCount(t, db, "e", 0)
				if warnings := logs.linesAt("warn"); !strings.Contains(fmt.Sprint(warnings), "an inner call was in flight") {
					t.Errorf("got the warnings %q, want the cause", warnings)
				}

				releasePayment()
				releaseRequest()
				requireNoError(t, idempotency.Forget(t.Context(), db, "http", innerID)) // Its payload differs.
				assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusOK)
				assertOrderCount(t, db, "e", 1)
			})
		}
	}, testdb.RowLocks)
}

func TestHandlersOwnResponseToACallInFlightDecides(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn})
		testsql.HoldKey(t, dsn, "s", "payment")
		for status, stored := range map[int]int64{http.StatusConflict: 1, http.StatusServiceUnavailable: 0} {
			id := fmt.Sprint(status)
			endpoint := webhook.IdempotencyKey(db, anyClient)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				assertNoError(t, insertOrder(db.WithContext(r.Context()), id))
				assertError(t, viaDo(db.WithContext(r.Context()), "payment", noopHandler), idempotency.ErrInFlight)
				w.WriteHeader(status)
			}))
			assertStatus(t, postForResponse(t.Context(), id, endpoint).Code, status)
			assertOrderCount(t, db, id, stored)
		}
	}, testdb.RowLocks)
}

// The handler reports each item's error in its own response, so the 409 of webhook.Error is not the request's.
func TestItemInFlightDoesNotRollBackTheRequest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn})
		testsql.HoldKey(t, dsn, "s", "payment")
		endpoint := webhook.IdempotencyKey(db, anyClient)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			assertNoError(t, writeOrder(db.WithContext(r.Context())))
			item := httptest.NewRecorder()
			webhook.Error(item, r, viaDo(db.WithContext(r.Context()), "payment", noopHandler))
			assertStatus(t, item.Code, http.StatusConflict)
			w.WriteHeader(http.StatusMultiStatus)
		}))
		assertStatus(t, postForResponse(t.Context(), "e", endpoint).Code, http.StatusMultiStatus)
		assertOrderCount(t, db, "e", 1)
	}, testdb.RowLocks)
}

// The table of package failuresuite checks the same for Permanent.
func TestRejectionByErrorCommitsBehindIdempotencyKey(t *testing.T) {
	t.Parallel()
	statuses := map[error]int{webhook.ErrBody: http.StatusBadRequest, idempotency.ErrDigestMismatch: http.StatusUnprocessableEntity}
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for rejection, status := range statuses {
			id := fmt.Sprint(status)
			endpoint := webhook.IdempotencyKey(db, anyClient)(respondingWithError(db, func(tx *gorm.DB) error {
				assertNoError(t, insertOrder(tx, id))
				return rejection
			}))
			for range 2 {
				assertStatus(t, postForResponse(t.Context(), id, endpoint).Code, status)
				assertOrderCount(t, db, id, 1)
			}
		}
	})
}
