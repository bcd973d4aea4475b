package gormtest

import (
	"context"
	"database/sql"
	"sync"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
)

// mockedPlugin is the state that a mock's plugin will have once the queued calls have run.
type mockedPlugin struct {
	// dialect is GORM's name for the handle's database, and store is the plugin's store for it. Both are zero for
	// PostgreSQL.
	dialect string
	store   store.Store

	// completed has each store.Key that has a response.
	completed sync.Map

	// checked has each store.Table whose schema was checked.
	checked sync.Map
}

// mockedPlugins maps each sqlmock.Sqlmock to its *mockedPlugin.
var mockedPlugins sync.Map

func pluginOn(mock sqlmock.Sqlmock) *mockedPlugin {
	plugin, _ := mockedPlugins.LoadOrStore(unwrapMock(mock), &mockedPlugin{})
	return plugin.(*mockedPlugin)
}

//nolint:gochecknoinits // A test may register the plugin before its first call to this package.
func init() { mocked.Observe(recordDialect) }

// recordDialect records the dialect of a MySQL or SQLite handle that uses a mock. A mock has no reference to its handle,
// so Expect could not find the dialect otherwise.
func recordDialect(db *gorm.DB, pluginStore store.Store) {
	if db.Name() != "mysql" && db.Name() != "sqlite" {
		return
	}
	pool, err := db.DB()
	if err != nil {
		return
	}
	mock := mockOf(pool)
	if mock == nil {
		return
	}
	if stored, ok := mockedPlugins.Load(mock); ok {
		previous := stored.(*mockedPlugin)
		if previous.store == pluginStore {
			return
		}
		expectsPostgres := previous.store == nil && mock.ExpectationsWereMet() != nil
		if expectsPostgres {
			panic("gormtest: Expect has queued PostgreSQL statements, but the dialect is " + db.Name() +
				": register the plugin with db.Use before calling gormtest.Expect")
		}
	}
	mockedPlugins.Store(mock, &mockedPlugin{dialect: db.Name(), store: pluginStore})
}

// mockOf returns the mock that serves a pool of go-sqlmock, or nil.
func mockOf(pool *sql.DB) (mock sqlmock.Sqlmock) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second) // The pool may be exhausted.
	defer cancel()
	conn, err := pool.Conn(ctx)
	if err != nil {
		return nil
	}
	defer conn.Close()
	_ = conn.Raw(func(driverConn any) error {
		if connected, ok := driverConn.(sqlmock.Sqlmock); ok {
			mock = unwrapMock(connected)
		}
		return nil
	})
	return mock
}
