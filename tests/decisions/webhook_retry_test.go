package decisions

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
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
		var lost *fixture.KeyHolder
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		db := fixture.OpenDB(t, fixture.DBOptions{
			DSN: dsn,
			Config: idempotency.Config{
				Wait: -1,
				Observe: func(_ context.Context, o idempotency.Observation) {
					if o.Kind == idempotency.Failed {
						lost = fixture.HoldKey(t, other, o.Source, o.EventID, nil)
					} else {
						lost.Release(fixture.ErrRollback)
					}
				},
			},
		})
		status := deliverFromGitHub(db, "e", func(tx *gorm.DB) error {
			if lost == nil {
				connectionLost := fixture.PerDatabase[string]{
					Postgres: "DO $$ BEGIN RAISE SQLSTATE '08006'; END $$",
					MySQL:    "SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = 1053",
				}
				return tx.Exec(connectionLost.Of(t)).Error
			}
			return fixture.PlaceOrder("e")(tx)
		})
		if status != http.StatusCreated {
			t.Errorf("got status %d, want 201", status)
		}
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.Server)
}

func TestEndpointOutlastsAGapLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var cleanup *gorm.DB
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{
			Wait:    50 * time.Millisecond,
			Observe: func(context.Context, idempotency.Observation) { cleanup.Rollback() },
			// At this level, neither MySQL nor MariaDB waits for the lock in the server.
			Isolation: sql.LevelRepeatableRead,
		}})
		cleanup = db.Begin(&sql.TxOptions{Isolation: sql.LevelRepeatableRead})
		fixture.MustExec(t, cleanup, "DELETE FROM idempotency_keys WHERE event_id LIKE '%test'")
		fixture.RequireNoError(t, fixture.ViaRetryingHandler(db, "e", fixture.WriteOrder))
		fixture.AssertOrderCount(t, db, "e", 1)

		// A real holder is not a blocked claim.
		holder := fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{Dialector: db.Dialector}), "s", "held", nil)
		defer holder.Release(nil)
		if err := fixture.ViaDo(db, "held", fixture.MustNotRun(t)); !errors.Is(err, idempotency.ErrInFlight) || idempotency.Transient(err) {
			t.Errorf("got %v, want an ErrInFlight that is not transient", err)
		}
	}, testdb.MySQL)
}

func TestDatabaseFailureInVerificationIsNeitherUnauthorizedNorVerified(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := fixture.WithShortBusyTimeout(testdb.Of(t).DSN(t))
		observations := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Observe: observations.Add}, MaxConns: 1})
		fixture.MustExec(t, db, testdb.Of(t).ShortLockWait)
		fixture.RequireNoError(t, fixture.WriteOrder(db))
		holder := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).Begin()
		defer holder.Rollback()
		fixture.MustExec(t, holder, "DELETE FROM orders")
		lockTimeout := db.Exec("DELETE FROM orders").Error

		unavailable := 0
		for cause, want := range map[error]int{
			lockTimeout:              http.StatusServiceUnavailable,
			context.DeadlineExceeded: http.StatusServiceUnavailable,
			gorm.ErrRecordNotFound:   http.StatusUnauthorized,
		} {
			sender := fixture.TrustedSender
			sender.VerifyRequest = func(*http.Request, []byte) error { return fmt.Errorf("read the secret: %w", cause) }
			for name, endpoint := range map[string]http.Handler{
				"Handler": webhook.Handler(db, sender, func(tx *gorm.DB, _ webhook.Event) error { return fixture.MustNotRun(t)(tx) }),
				"Accept":  webhook.Accept(db, sender, func(context.Context, webhook.Event) error { return fixture.MustNotRun(t)(db) }),
				"EventID": webhook.EventID(db, sender)(fixture.AsHTTPHandler(db, fixture.MustNotRun(t))),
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
		if got := len(observations.OfKind(idempotency.Failed)); got != unavailable {
			t.Errorf("got %d observed failures, want %d", got, unavailable)
		}
	})
}
