package databases_test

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
var failingBefore = idempotency.WithBefore(func(context.Context, string) error { return errUndo })

func TestUncommittedKeyIsNeverReplayed(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		dirty := k.oneSession(t, dsn)
		ok(t, dirty.Exec("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").Error)
		replay := func(tx *gorm.DB) error {
			_, err := idempotency.Replay(tx, "shop", "e", nil)
			return err
		}
		tx := db.Begin()
		defer tx.Rollback()
		ok(t, do(tx, "e", order("e")))
		fails(t, do(dirty, "e", order("e"), failingBefore), errUndo, "")
		fails(t, dirty.Transaction(replay), idempotency.ErrKeyNotFound, "")
		_, err := idempotency.DoBatch(dirty, "shop", []idempotency.Event{{ID: "e"}}, orders, idempotency.WithWait(0))
		fails(t, err, idempotency.ErrInFlight, "")

		ok(t, tx.Commit().Error)
		ok(t, do(dirty, "e", order("e"), failingBefore))
		ok(t, dirty.Transaction(replay))
	})
}

func TestLockedTableSaysNothingAboutAKey(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		server, err := mysqlserver.Start("--lock-wait-timeout=1", "--innodb-flush-method=nosync") // FLUSH would block other tests.
		ok(t, err)
		t.Cleanup(func() { ok(t, server.Stop()) })
		k.dsn = func(t testing.TB) string {
			dsn, err := server.Create()
			ok(t, err)
			return dsn
		}
		db, dsn := k.open(t)
		ok(t, do(db, "done", order("done")))
		backup := k.oneSession(t, dsn)
		noWait := idempotency.WithWait(0)

		ok(t, backup.Exec("LOCK TABLES idempotency_keys WRITE").Error)
		fails(t, do(db, "done", order("done"), noWait, failingBefore), nil, "Lock wait timeout")
		ok(t, backup.Exec("UNLOCK TABLES").Error)

		ok(t, backup.Exec("FLUSH TABLES WITH READ LOCK").Error)
		_, batchErr := idempotency.DoBatch(db, "shop", events(1), orders, noWait)
		for _, err := range []error{batchErr, do(db, "new", order("new"), noWait), calls["joined"](db, "new", order("new"))} {
			if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrInFlight) {
				t.Errorf("got %v, want a lock timeout", err)
			}
		}

		unlocking := afterStatement(db, "SELECT 1", func() { ok(t, backup.Exec("UNLOCK TABLES").Error) })
		ok(t, do(unlocking, "new", order("new"), idempotency.WithWait(20*time.Second)))
		holds(t, db, 2, 2)
	})
}
