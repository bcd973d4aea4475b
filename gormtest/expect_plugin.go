package gormtest

import (
	"context"
	"database/sql"
	"reflect"
	"sync"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// mockedPlugin is the state that a mock's plugin will have once the queued calls have run.
type mockedPlugin struct {
	database  *sqlbase.Database // nil: PostgreSQL
	completed sync.Map          // each store.Key that has a response
	checked   sync.Map          // each store.Table whose schema was checked
}

// mockedPlugins maps each sqlmock.Sqlmock to its *mockedPlugin.
var mockedPlugins sync.Map

func pluginOn(mock sqlmock.Sqlmock) *mockedPlugin {
	plugin, _ := mockedPlugins.LoadOrStore(unwrapMock(mock), &mockedPlugin{})
	return plugin.(*mockedPlugin)
}

func (p *mockedPlugin) dialect() sqlbase.Dialect {
	if p.database == nil {
		return nil
	}
	return p.database.Dialect
}

//nolint:gochecknoinits // a test registers the plugin before its first call to this package
func init() { sqlbase.OnAdopt = recordPlugin }

// recordPlugin records that a plugin is being registered on a MySQL or SQLite handle, if that handle uses a mock. A
// mock has no reference to its handle, so Expect could not find the dialect otherwise.
func recordPlugin(db *gorm.DB, database *sqlbase.Database) {
	pool, err := db.DB()
	if err != nil {
		return
	}
	mock := mockOf(pool)
	if mock == nil {
		return
	}
	if stored, known := mockedPlugins.Load(mock); known {
		previous := stored.(*mockedPlugin)
		if previous.database == database {
			return
		}
		expectsPostgres := previous.database == nil && mock.ExpectationsWereMet() != nil
		if expectsPostgres {
			panic("gormtest: Expect has queued PostgreSQL statements, but the dialect is " + db.Name() +
				": register the plugin with db.Use before calling gormtest.Expect")
		}
	}
	mockedPlugins.Store(mock, &mockedPlugin{database: database})
}

// mockOf returns the mock that serves a pool, or nil. It never connects to a real database.
func mockOf(pool *sql.DB) (mock sqlmock.Sqlmock) {
	driver := reflect.Indirect(reflect.ValueOf(pool.Driver()))
	mocked := driver.IsValid() && driver.Type().PkgPath() == reflect.TypeFor[sqlmock.Sqlmock]().PkgPath()
	if !mocked {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second) // the pool may be exhausted
	defer cancel()
	conn, err := pool.Conn(ctx)
	if err != nil {
		return nil
	}
	defer conn.Close()
	_ = conn.Raw(func(driverConn any) error {
		mock, _ = driverConn.(sqlmock.Sqlmock)
		return nil
	})
	return mock
}
