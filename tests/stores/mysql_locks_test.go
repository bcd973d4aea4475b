package stores_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// failingBefore makes a call fail with errHandler if it finds no stored response.
var failingBefore = idempotency.WithBefore(func(context.Context, string) error { return errHandler })

func TestUncommittedKeyIsNeverReplayed(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		dirty := b.oneSession(t, dsn)
		requireNoError(t, dirty.Exec("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").Error)
		replay := func(tx *gorm.DB) error {
			_, err := idempotency.Replay(tx, "shop", "e", nil)
			return err
		}
		tx := db.Begin()
		defer tx.Rollback()
		requireNoError(t, do(tx, "e", createOrder("e")))
		assertError(t, do(dirty, "e", createOrder("e"), failingBefore), errHandler, "")
		assertError(t, dirty.Transaction(replay), idempotency.ErrKeyNotFound, "")
		_, err := idempotency.DoBatch(dirty, "shop", []idempotency.Event{{ID: "e"}}, createOrders, idempotency.WithWait(0))
		assertError(t, err, idempotency.ErrInFlight, "")

		requireNoError(t, tx.Commit().Error)
		requireNoError(t, do(dirty, "e", createOrder("e"), failingBefore))
		requireNoError(t, dirty.Transaction(replay))
	})
}

func TestTableLockIsNotReportedAsInFlight(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		server, err := mysqlserver.Start("--lock-wait-timeout=1", "--innodb-flush-method=nosync") // FLUSH would block other tests.
		requireNoError(t, err)
		t.Cleanup(func() { requireNoError(t, server.Stop()) })
		b.dsn = func(t testing.TB) string {
			dsn, err := server.Create()
			requireNoError(t, err)
			return dsn
		}
		db, dsn := b.open(t)
		requireNoError(t, do(db, "done", createOrder("done")))
		backup := b.oneSession(t, dsn)
		noWait := idempotency.WithWait(0)

		requireNoError(t, backup.Exec("LOCK TABLES idempotency_keys WRITE").Error)
		assertError(t, do(db, "done", createOrder("done"), noWait, failingBefore), nil, "Lock wait timeout")
		requireNoError(t, backup.Exec("UNLOCK TABLES").Error)

		requireNoError(t, backup.Exec("FLUSH TABLES WITH READ LOCK").Error)
		_, batchErr := idempotency.DoBatch(db, "shop", newEvents(1), createOrders, noWait)
		for _, err := range []error{batchErr, do(db, "new", createOrder("new"), noWait), callModes["joined"](db, "new", createOrder("new"))} {
			if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrInFlight) {
				t.Errorf("got %v, want a lock timeout", err)
			}
		}

		unlocking := afterStatement(db, "SELECT 1", func() { requireNoError(t, backup.Exec("UNLOCK TABLES").Error) })
		requireNoError(t, do(unlocking, "new", createOrder("new"), idempotency.WithWait(20*time.Second)))
		assertCounts(t, db, 2, 2)
	})
}
