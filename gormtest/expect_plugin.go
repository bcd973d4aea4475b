package gormtest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"reflect"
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
func init() { mocked.Set(mockMarker{}) }

// mockMarker implements mocked.Marker for go-sqlmock.
type mockMarker struct{}

// IsMock implements mocked.Marker.
func (mockMarker) IsMock(conn store.Querier) (isMock bool) {
	switch conn := conn.(type) {
	case interface{ Driver() driver.Driver }:
		return isFromSQLMock(conn.Driver())
	case gorm.GetDBConnector:
		pool, err := conn.GetDBConn()
		return err == nil && pool != nil && isFromSQLMock(pool.Driver())
	case *sql.Conn:
		_ = conn.Raw(func(driverConn any) error { // The statement that follows reports a closed connection.
			isMock = isFromSQLMock(driverConn)
			return nil
		})
	}
	return isMock
}

// isFromSQLMock reports whether go-sqlmock declares the type of a driver or connection. It exports neither type.
func isFromSQLMock(value any) bool {
	concrete := reflect.Indirect(reflect.ValueOf(value))
	return concrete.IsValid() && concrete.Type().PkgPath() == reflect.TypeFor[sqlmock.Sqlmock]().PkgPath()
}

// Register implements mocked.Marker. It records the dialect of a MySQL or SQLite handle that uses a mock. A mock has no
// reference to its handle, so Expect could not find the dialect otherwise.
func (mockMarker) Register(db *gorm.DB, pluginStore store.Store) {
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

// mockOf returns the mock that serves a pool, or nil. It never connects to a real database.
func mockOf(pool *sql.DB) (mock sqlmock.Sqlmock) {
	if !isFromSQLMock(pool.Driver()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second) // The pool may be exhausted.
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
