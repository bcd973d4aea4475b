package differential

import (
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// crate is the model that the steps compete for. Crate 1 exists when a program starts.
type crate struct {
	ID     int
	N      int
	Labels []label

	// Before and After are the bodies of the hooks.
	Before func(tx *gorm.DB) error `gorm:"-"`
	After  func(tx *gorm.DB) error `gorm:"-"`
}

func (c crate) BeforeCreate(tx *gorm.DB) error { return callHook(c.Before, tx) }

func (c crate) AfterCreate(tx *gorm.DB) error { return callHook(c.After, tx) }

// callHook turns a panic into an error, because GORM would leave its transaction open.
func callHook(hook func(tx *gorm.DB) error, tx *gorm.DB) error {
	if hook == nil {
		return nil
	}
	return recovered(func() error { return hook(tx) })
}

func (c crate) String() string { return fmt.Sprintf("{ID:%d N:%d Labels:%+v}", c.ID, c.N, c.Labels) }

// label is an association of a crate. Its N must not be negative.
type label struct {
	ID      int
	CrateID int
	N       int
}

// note is a row that no other step touches, like an entry of an audit log. Its ID is that of its step.
type note struct{ ID int }

// storedKey is a processed event.
type storedKey struct {
	EventID string
	Status  int
}

// tables is a database on which programs run, one at a time.
type tables struct {
	t        *testing.T
	database testdb.Database
	dsn      string

	// pool and admin have no plugin.
	pool  *sql.DB
	admin *gorm.DB

	plainHandles  map[settings]*gorm.DB
	pluginHandles map[settings]*gorm.DB
}

func newTables(t *testing.T) *tables {
	database := testdb.Of(t)
	tb := &tables{
		t:             t,
		database:      database,
		dsn:           database.DSN(t),
		plainHandles:  map[settings]*gorm.DB{},
		pluginHandles: map[settings]*gorm.DB{},
	}
	tb.admin, tb.pool = tb.open(database.Dialector(tb.dsn), settings{})
	tb.exec(
		"CREATE TABLE crates (id "+database.SerialKey+", n int)",
		"CREATE TABLE labels (id "+database.SerialKey+", crate_id int, n int CHECK (n >= 0))",
		"CREATE TABLE notes (id "+database.SerialKey+")",
		"CREATE TABLE reference_keys (event_id varchar(20), handler_id int, status int)",
	)
	return tb
}

// plain returns a handle without the plugin.
func (tb *tables) plain(s settings) *gorm.DB {
	s.PrepareStmt = false // It changes no result, and GORM's cache would not work on a storePool.
	if tb.plainHandles[s] == nil {
		tb.plainHandles[s], _ = tb.open(tb.database.PoolDialector(tb.pool), s)
	}
	return tb.plainHandles[s]
}

// withPlugin returns a handle with the plugin. It has one connection, so a statement cannot escape from a handler unnoticed.
func (tb *tables) withPlugin(s settings) *gorm.DB {
	if tb.pluginHandles[s] == nil {
		db, pool := tb.open(tb.database.Dialector(tb.dsn), s)
		pool.SetMaxOpenConns(1)
		requireNoError(tb.t, db.Use(idempotency.New(testdb.Configure(tb.t, idempotency.Config{}))))
		tb.pluginHandles[s] = db
	}
	return tb.pluginHandles[s]
}

func (tb *tables) open(dialector gorm.Dialector, s settings) (*gorm.DB, *sql.DB) {
	db, err := gorm.Open(dialector, &gorm.Config{
		Logger:                   logger.Discard,
		PrepareStmt:              s.PrepareStmt,
		SkipDefaultTransaction:   s.SkipDefaultTransaction,
		DisableNestedTransaction: s.DisableNestedTransaction,
	})
	requireNoError(tb.t, err)
	pool, err := db.DB()
	requireNoError(tb.t, err)
	tb.t.Cleanup(func() { _ = pool.Close() })
	return db, pool
}

// initialState is the state before a program, and after one that has failed.
var initialState = state{crates: []crate{{ID: 1}}}

// reset restores initialState.
func (tb *tables) reset() {
	tb.exec(
		"DELETE FROM crates",
		"DELETE FROM labels",
		"DELETE FROM notes",
		"DELETE FROM reference_keys",
		"DELETE FROM idempotency_keys",
		insertCrateSQL(1),
	)
}

// readState returns the committed rows. keysQuery selects the columns of storedKey.
func (tb *tables) readState(keysQuery string) state {
	var s state
	requireNoError(tb.t, errors.Join(
		tb.admin.Raw(keysQuery).Scan(&s.keys).Error,
		tb.admin.Order("id").Find(&s.crates).Error,
		tb.admin.Order("id").Find(&s.labels).Error,
		tb.admin.Raw("SELECT id FROM notes ORDER BY id").Scan(&s.notes).Error,
	))
	return s
}

func (tb *tables) exec(statements ...string) {
	for _, statement := range statements {
		requireNoError(tb.t, tb.admin.Exec(statement).Error)
	}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("unexpected error: %v", err)
	}
}
