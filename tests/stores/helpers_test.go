// Package stores_test tests database-specific behaviour, mainly on MySQL, MariaDB and SQLite. It is a separate module
// so that the library does not require the additional drivers.
//
// It may import any package of the library, including internal ones, and any database driver.
package stores_test

import (
	"cmp"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"testing"

	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/mysql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
	"github.com/gorm-idempotency/idempotency/migrations"
)

// backend is a combination of a database and a driver.
type backend struct {
	name      string
	dialector func(dsn string) gorm.Dialector
	// dsn returns the DSN of a new, empty database.
	dsn func(t testing.TB) string
}

var (
	// mysqlBackends uses MySQL or MariaDB, whichever is on PATH.
	mysqlBackends      = []backend{{name: "mysql", dialector: mysql.Open, dsn: mysqlserver.DSN}}
	sqliteFileBackends = []backend{
		{name: "sqlite file", dialector: sqlite.Open, dsn: fileDSN("_journal_mode=WAL&_foreign_keys=on&_synchronous=OFF")},
		{
			name:      "sqlite file without cgo",
			dialector: purego.Open,
			dsn:       fileDSN("_pragma=journal_mode(WAL)&_pragma=foreign_keys(on)&_pragma=synchronous(OFF)"),
		},
	}
	sqliteMemoryBackends = []backend{{name: "sqlite memory", dialector: sqlite.Open, dsn: memoryDSN}, {name: "sqlite memory without cgo", dialector: purego.Open, dsn: memoryDSN}}

	sqliteBackends = slices.Concat(sqliteFileBackends, sqliteMemoryBackends)
	// sharedBackends can be opened by several pools.
	sharedBackends = slices.Concat(sqliteFileBackends, mysqlBackends)
	mysqlAndSQLite = slices.Concat(sqliteBackends, mysqlBackends)
)

func fileDSN(parameters string) func(testing.TB) string {
	return func(t testing.TB) string { return "file:" + t.TempDir() + "/test.db?" + parameters }
}

func memoryDSN(testing.TB) string { return ":memory:" }

// forEachBackend runs a test on each backend, in parallel.
func forEachBackend(t *testing.T, kinds []backend, run func(t *testing.T, b backend)) {
	t.Parallel()
	for _, b := range kinds {
		t.Run(b.name, func(t *testing.T) {
			t.Parallel()
			run(t, b)
		})
	}
}

// connect opens a pool with the plugin, as another process would.
func (b backend) connect(t testing.TB, dsn string, config idempotency.Config) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(b.dialector(dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { pool.Close() })
	if db.Name() == "mysql" { // The test's name may not show that.
		config.Isolation = cmp.Or(config.Isolation, sql.LevelReadCommitted)
	}
	requireNoError(t, db.Use(idempotency.New(testdb.Configure(t, config))))
	return db
}

// open opens a new database that has the idempotency_keys and orders tables.
func (b backend) open(t testing.TB) (db *gorm.DB, dsn string) {
	t.Helper()
	dsn = b.dsn(t)
	db = b.connect(t, dsn, idempotency.Config{})
	pool, err := db.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool))
	requireNoError(t, db.AutoMigrate(&Order{}))
	return db, dsn
}

// Order is the row that a handler writes.
type Order struct {
	ID    uint
	Event string
}

// createOrder returns a handler that inserts an Order.
func createOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return tx.Create(&Order{Event: event}).Error }
}

func requireNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// assertError checks that err is not nil, that its text contains words and, unless want is nil, that it wraps want.
func assertError(t testing.TB, err, want error, words string) {
	t.Helper()
	wrongError := want != nil && !errors.Is(err, want)
	if err == nil || wrongError || !strings.Contains(err.Error(), words) {
		t.Errorf("got %v, want %v containing %q", err, want, words)
	}
}

// assertCounts checks the numbers of keys and orders in the database.
func assertCounts(t testing.TB, db *gorm.DB, keys, orders int64) {
	t.Helper()
	var gotKeys, gotOrders int64
	requireNoError(t, db.Model(&idempotency.IdempotencyKey{}).Count(&gotKeys).Error)
	requireNoError(t, db.Model(&Order{}).Count(&gotOrders).Error)
	if gotKeys != keys || gotOrders != orders {
		t.Errorf("got %d keys and %d orders, want %d and %d", gotKeys, gotOrders, keys, orders)
	}
}
