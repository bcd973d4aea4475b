package tests

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// customPool is a pool of the application's own type, whose transactions are of its own type too.
type customPool struct {
	*sql.DB
	wrapTx func(*sql.Tx) gorm.ConnPool
}

func (p customPool) BeginTx(ctx context.Context, opts *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, opts)
	return p.wrapTx(tx), err
}
func (p customPool) GetDBConn() (*sql.DB, error) { return p.DB, nil }

// openCustomPool is open on such a pool, and plain a handle on the same database.
func openCustomPool(t *testing.T, begin func(*sql.Tx) gorm.ConnPool) (db, plain *gorm.DB) {
	t.Helper()
	plain = openDB(t, dbOptions{})
	pool, err := plain.DB()
	requireNoError(t, err)
	return openDB(t, dbOptions{dialector: testdb.Of(t).PoolDialector(&customPool{DB: pool, wrapTx: begin})}), plain
}

// What a handler writes by another handle is undone with the handler, also where the application has its own type of
// pool.
func TestHandlerOnCustomPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openCustomPool(t, func(tx *sql.Tx) gorm.ConnPool { return tx })
		for name, handle := range globalHandles {
			for _, failure := range []error{errRollback, nil} {
				_, err := idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
					db := handle(db, tx)
					return errors.Join(db.Exec("INSERT INTO orders (event) VALUES (?)", name).Error, db.Create(&order{Event: name}).Error, failure)
				})
				requireError(t, err, failure)
				assertOrderCount(t, db, name, map[error]int64{nil: 2}[failure])
			}
		}
	})
}

// failingCommitTx is a transaction whose Commit fails before it reaches the server.
type failingCommitTx struct{ *sql.Tx }

func (failingCommitTx) Commit() error { return errRollback }

// A commit that fails without ending its transaction leaves no connection behind, and no key held.
func TestFailedCommitReleasesConnectionAndKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, plain := openCustomPool(t, func(tx *sql.Tx) gorm.ConnPool { return failingCommitTx{Tx: tx} })
		_, err := idempotency.Do(db, "s", "e", nil, writeOrder)
		requireError(t, err, errRollback)
		requirePoolIdle(t, plain)
		if testdb.Of(t).Has(testdb.SQLite) { // The library sends COMMIT before it calls the method.
			requireError(t, err, idempotency.ErrOutcomeUnknown)
			requireReplay(t, plain, "e")
		} else {
			requireProcessed(t, plain, "e")
		}
		assertOrderCount(t, plain, "e", 1)
	})
}

// A pool that is no key of a map cannot be told apart from others.
func TestUncomparablePoolIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plain := openDB(t, dbOptions{})
		pool, err := plain.DB()
		requireNoError(t, err)
		db := openDB(t, dbOptions{dialector: testdb.Of(t).PoolDialector(customPool{DB: pool, wrapTx: nil})})
		_, err = idempotency.Do(db, "s", "e", nil, mustNotRun(t))
		requireUnsupported(t, err)
		// Inside a handler it is another connection than the handler's.
		_, err = idempotency.Do(plain, "s", "e", nil, func(tx *gorm.DB) error { return writeOrder(db.WithContext(tx.Statement.Context)) })
		requireError(t, err, idempotency.ErrRefused)
	})
}

// A *sql.Conn begins a second transaction on the connection that a handler's runs on, and ends both at once.
func TestHandlerHasExclusiveUseOfSingleConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireProcessed(t, db, "known")
		err := db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true}) // GORM's own carries conditions and errors along
			sweeper := newSweeper(t, conn, idempotency.SweeperConfig{})
			_, err := idempotency.Do(conn, "s", "e", nil, func(tx *gorm.DB) error {
				written := make(chan error)
				go func() { written <- writeOrder(conn.WithContext(idempotency.WithoutScope(t.Context()))) }()
				requireUnsupported(t, <-written)
				_, err := sweeper.Sweep(tx.Statement.Context)
				requireUnsupported(t, err)
				_, err = idempotency.Do(conn, "s", "inner", nil, writeOrder)
				_, lookup := idempotency.Lookup(t.Context(), conn, "s", "known")
				return errors.Join(err, lookup, writeOrder(conn), conn.Take(&order{}).Error, errRollback)
			})
			requireError(t, err, errRollback)
			assertOrderCount(t, db, "e", 0)
			requireProcessed(t, conn, "e")
			return nil
		})
		requireNoError(t, err)
	})
}

// Two handles with a plugin each share a pool: what is in one's handler is in the other's too.
func TestPluginsOnOnePoolShareHandlerScope(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		pool, err := db.DB()
		requireNoError(t, err)
		second := openDB(t, dbOptions{dialector: testdb.Of(t).PoolDialector(pool)})
		_, err = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			_, err := idempotency.Do(second.WithContext(ctx), "s", "e", nil, mustNotRun(t))
			requireError(t, err, idempotency.ErrReentrant)
			requireError(t, idempotency.Forget(ctx, second, "s", "e"), idempotency.ErrReentrant)
			return errors.Join(writeOrder(second.WithContext(ctx)), idempotency.Respond(second.WithContext(ctx), 201, nil), errRollback)
		})
		requireError(t, err, errRollback)
		assertOrderCount(t, db, "e", 0)
	})
}

// wrappingPlugin is a plugin that puts a connection of its own around each statement's, as gorm.io/sharding does.
type wrappingPlugin struct{ statements atomic.Int32 }

type wrappedConnPool struct {
	gorm.ConnPool

	plugin *wrappingPlugin
}

func (*wrappingPlugin) Name() string { return "wrapper" }

func (w *wrappingPlugin) Initialize(db *gorm.DB) error {
	wrap := func(db *gorm.DB) {
		db.Statement.ConnPool = &wrappedConnPool{ConnPool: db.Statement.ConnPool, plugin: w}
	}
	c := db.Callback()
	return errors.Join(c.Create().Before("*").Register("wrap", wrap), c.Query().Before("*").Register("wrap", wrap), c.Raw().Before("*").Register("wrap", wrap))
}

func (w *wrappedConnPool) BeginTx(context.Context, *sql.TxOptions) (gorm.ConnPool, error) {
	return w, nil
}
func (w *wrappedConnPool) Commit() error   { return nil }
func (w *wrappedConnPool) Rollback() error { return nil }

func (w *wrappedConnPool) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	w.plugin.statements.Add(1)
	return w.ConnPool.QueryContext(ctx, query, args...)
}

func (w *wrappedConnPool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	w.plugin.statements.Add(1)
	return w.ConnPool.ExecContext(ctx, query, args...)
}

// A plugin that wraps the connection stays around the handler's statements, whichever was registered first.
func TestConnectionWrappingPluginSeesHandlerStatements(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, first := range []bool{true, false} {
			w := &wrappingPlugin{}
			dsn := testdb.Of(t).DSN(t)
			openDB(t, dbOptions{dsn: dsn}) // which makes the tables
			db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
			requireNoError(t, err)
			plugins := []gorm.Plugin{w, idempotency.New(idempotency.Config{})}
			if !first {
				slices.Reverse(plugins)
			}
			for _, plugin := range plugins {
				requireNoError(t, db.Use(plugin))
			}
			for _, failure := range []error{errRollback, nil} {
				before := w.statements.Load()
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
					return errors.Join(writeOrder(tx), writeOrder(db.WithContext(tx.Statement.Context)), writeOrder(db), writeOrder(tx), failure)
				})
				requireError(t, err, failure)
				if got := w.statements.Load() - before; got != 4 {
					t.Errorf("registered first %t: the plugin has seen %d of 4 statements", first, got)
				}
			}
			assertOrderCount(t, db, "e", 4)
			for _, shared := range []bool{false, true} {
				_, err := idempotency.Do(db, "s", "savepoint", nil, func(tx *gorm.DB) error {
					if shared {
						countOrders(t, db, "e")
					}
					// The rollback to tx's savepoint undoes what the other handle has written.
					requireError(t, tx.Transaction(func(tx *gorm.DB) error { return errors.Join(writeOrder(tx), writeOrder(db), errRollback) }), errRollback)
					return nil
				})
				if err == nil {
					t.Errorf("a write was undone, and nobody knows: others had used the transaction before: %t", shared)
				}
			}
		}
	})
}
