package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// deliverFromGitHub delivers an event once, as GitHub does, and returns the status. The stored event ID is id + " 1".
func deliverFromGitHub(db *gorm.DB, id string, handle func(tx *gorm.DB) error) int {
	r := gormtest.GitHub(1).Request("secret")
	w := httptest.NewRecorder()
	r.Header.Set("X-Github-Delivery", id)
	r.Header.Set("X-Github-Hook-Id", "1")
	webhook.Handler(db, webhook.GitHub("secret"), func(tx *gorm.DB, _ webhook.Event) error { return handle(tx) }).ServeHTTP(w, r)
	return w.Code
}

// The server may detect a lost connection later than the client. Until then the failed attempt holds the key.
func TestEndpointWaitsForItsOwnLostAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		var lost *keyHolder
		other := openDB(t, dbOptions{dsn: dsn})
		db := openDB(t, dbOptions{
			dsn: dsn,
			config: idempotency.Config{
				Wait: -1,
				Observe: func(_ context.Context, o idempotency.Observation) {
					if o.Kind == idempotency.Failed {
						lost = holdKey(t, other, o.Source, o.EventID, nil)
					} else {
						lost.release(errRollback)
					}
				},
			},
		})
		status := deliverFromGitHub(db, "e", func(tx *gorm.DB) error {
			if lost == nil {
				connectionLost := perDatabase[string]{
					postgres: "DO $$ BEGIN RAISE SQLSTATE '08006'; END $$",
					mysql:    "SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = 1053",
				}
				return tx.Exec(connectionLost.of(t)).Error
			}
			return placeOrder("e")(tx)
		})
		if status != http.StatusCreated {
			t.Errorf("got status %d, want 201", status)
		}
		assertOrderCount(t, db, "e", 1)
	}, testdb.Server)
}

func TestEndpointOutlastsAGapLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var cleanup *gorm.DB
		db := openDB(t, dbOptions{config: idempotency.Config{
			Wait:    50 * time.Millisecond,
			Observe: func(context.Context, idempotency.Observation) { cleanup.Rollback() },
			// At this level, neither MySQL nor MariaDB waits for the lock in the server.
			Isolation: sql.LevelRepeatableRead,
		}})
		cleanup = db.Begin(&sql.TxOptions{Isolation: sql.LevelRepeatableRead})
		mustExec(t, cleanup, "DELETE FROM idempotency_keys WHERE event_id LIKE '%test'")
		requireNoError(t, viaRetryingHandler(db, "e", writeOrder))
		assertOrderCount(t, db, "e", 1)

		// A real holder is not a blocked claim.
		holder := holdKey(t, openDB(t, dbOptions{dialector: db.Dialector}), "s", "held", nil)
		defer holder.release(nil)
		if err := viaDo(db, "held", mustNotRun(t)); !errors.Is(err, idempotency.ErrInFlight) || idempotency.Transient(err) {
			t.Errorf("got %v, want an ErrInFlight that is not transient", err)
		}
	}, testdb.MySQL)
}

func TestDatabaseFailureInVerificationIsNeitherUnauthorizedNorVerified(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := withShortBusyTimeout(testdb.Of(t).DSN(t))
		observations := &observationRecorder{}
		db := openDB(t, dbOptions{dsn: dsn, config: idempotency.Config{Observe: observations.add}, maxConns: 1})
		mustExec(t, db, testdb.Of(t).ShortLockWait)
		requireNoError(t, writeOrder(db))
		holder := openDB(t, dbOptions{dsn: dsn}).Begin()
		defer holder.Rollback()
		mustExec(t, holder, "DELETE FROM orders")
		lockTimeout := db.Exec("DELETE FROM orders").Error

		unavailable := 0
		for cause, want := range map[error]int{
			lockTimeout:              http.StatusServiceUnavailable,
			context.DeadlineExceeded: http.StatusServiceUnavailable,
			gorm.ErrRecordNotFound:   http.StatusUnauthorized,
		} {
			sender := trustedSender
			sender.VerifyRequest = func(*http.Request, []byte) error { return fmt.Errorf("read the secret: %w", cause) }
			for name, endpoint := range map[string]http.Handler{
				"Handler": webhook.Handler(db, sender, func(tx *gorm.DB, _ webhook.Event) error { return mustNotRun(t)(tx) }),
				"Accept":  webhook.Accept(db, sender, func(context.Context, webhook.Event) error { return mustNotRun(t)(db) }),
				"EventID": webhook.EventID(db, sender)(asHTTPHandler(db, mustNotRun(t))),
			} {
				for _, method := range []string{http.MethodPost, http.MethodGet} {
					w := httptest.NewRecorder()
					endpoint.ServeHTTP(w, httptest.NewRequest(method, "/?order=7", nil))
					if w.Code != want {
						t.Errorf("%s, %s, %v: got status %d, want %d", name, method, cause, w.Code, want)
					}
					if want == http.StatusServiceUnavailable {
						unavailable++
					}
				}
			}
		}
		if got := len(observations.ofKind(idempotency.Failed)); got != unavailable {
			t.Errorf("got %d observed failures, want %d", got, unavailable)
		}
	})
}
