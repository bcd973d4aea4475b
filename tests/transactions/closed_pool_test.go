package transactions

import (
	"database/sql"
	"errors"
	"net/http"
	"runtime"
	"strconv"
	"testing"
	"weak"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// An application with a pool per tenant opens and closes any number of pools during the life of its plugin.
func TestPluginDoesNotRetainClosedPools(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		plugin := idempotency.New(testdb.Configure(t, idempotency.Config{}))
		var pools []weak.Pointer[sql.DB]
		for i := range 3 {
			pools = append(pools, useAndClosePool(t, dsn, plugin, strconv.Itoa(i)))
		}

		for _, pool := range pools {
			fixture.Eventually(t, "a closed pool to be collected", func() bool {
				runtime.GC()
				return pool.Value() == nil
			})
		}
		runtime.KeepAlive(plugin)
	})
}

// useAndClosePool makes each kind of call that the plugin remembers something about, on a new pool.
func useAndClosePool(t *testing.T, dsn string, plugin *idempotency.Plugin, source string) weak.Pointer[sql.DB] {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	fixture.RequireNoError(t, err)
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	defer pool.Close()
	fixture.RequireNoError(t, db.Use(plugin))

	lockAndRespond := func(tx *gorm.DB) error {
		return errors.Join(
			fixture.WriteOrder(fixture.GlobalHandle(db, tx)),
			tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&fixture.Order{}, 1).Error,
			idempotency.Respond(tx, http.StatusOK, "done"),
		)
	}
	for range 2 {
		_, err = idempotency.Do(db, source, "standalone", nil, lockAndRespond)
		fixture.RequireNoError(t, err)
	}
	fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
		_, err := idempotency.Do(tx, source, "joined", nil, fixture.WriteOrder)
		return err
	}))
	_, err = idempotency.DoBatch(db, source, fixture.EventsOf("a", "b"), fixture.PlaceOrders)
	fixture.RequireNoError(t, err)
	_, err = idempotency.Do(db, source, "failed", nil, func(*gorm.DB) error { return fixture.ErrRollback })
	fixture.RequireError(t, err, fixture.ErrRollback)
	return weak.Make(pool)
}
