package transactions

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// customPool is an application-defined pool that also returns application-defined transactions.
type customPool struct {
	*sql.DB
	wrapTx func(*sql.Tx) gorm.ConnPool
}

func (p customPool) BeginTx(ctx context.Context, opts *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, opts)
	if err != nil {
		return nil, err
	}
	return p.wrapTx(tx), nil
}

func (p customPool) GetDBConn() (*sql.DB, error) { return p.DB, nil }

// openCustomPool opens a database through a customPool. plain is an ordinary handle on the same database.
func openCustomPool(t *testing.T, begin func(*sql.Tx) gorm.ConnPool) (db, plain *gorm.DB) {
	t.Helper()
	plain = fixture.OpenDB(t, fixture.DBOptions{})
	pool, err := plain.DB()
	fixture.RequireNoError(t, err)
	return fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(&customPool{DB: pool, wrapTx: begin})}), plain
}

// Writes through another handle are rolled back with the handler, even on an application-defined pool.
func TestHandlerOnCustomPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openCustomPool(t, func(tx *sql.Tx) gorm.ConnPool { return tx })
		for name, handle := range globalHandles {
			for _, failure := range []error{fixture.ErrRollback, nil} {
				_, err := idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
					db := handle(db, tx)
					return errors.Join(
						db.Exec("INSERT INTO orders (event) VALUES (?)", name).Error,
						db.Create(&fixture.Order{Event: name}).Error,
						failure,
					)
				})
				fixture.RequireError(t, err, failure)
				if failure != nil {
					fixture.AssertOrderCount(t, db, name, 0)
				} else {
					fixture.AssertOrderCount(t, db, name, 2)
				}
			}
		}
	})
}

// failingCommitTx is a transaction whose Commit fails before it reaches the server.
type failingCommitTx struct{ *sql.Tx }

func (failingCommitTx) Commit() error { return fixture.ErrRollback }

// A commit that fails without ending its transaction neither leaks the connection nor leaves the key locked.
func TestFailedCommitReleasesConnectionAndKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, plain := openCustomPool(t, func(tx *sql.Tx) gorm.ConnPool { return failingCommitTx{Tx: tx} })
		_, err := idempotency.Do(db, "s", "e", nil, fixture.WriteOrder)
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.RequirePoolIdle(t, plain)
		if testdb.Of(t).Has(testdb.SQLite) { // The library sends COMMIT before it calls the method.
			fixture.RequireError(t, err, idempotency.ErrOutcomeUnknown)
			fixture.RequireReplay(t, plain, "e")
		} else {
			fixture.RequireProcessed(t, plain, "e")
		}
		fixture.AssertOrderCount(t, plain, "e", 1)
	})
}

// A pool that cannot be used as a map key cannot be distinguished from other pools.
func TestUncomparablePoolIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plain := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := plain.DB()
		fixture.RequireNoError(t, err)
		db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(customPool{DB: pool, wrapTx: nil})})
		_, err = idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t))
		fixture.RequireUnsupported(t, err)
		// Inside a handler, it counts as a connection other than the handler's.
		_, err = idempotency.Do(plain, "s", "e", nil, func(tx *gorm.DB) error {
			return fixture.WriteOrder(db.WithContext(tx.Statement.Context))
		})
		fixture.RequireError(t, err, idempotency.ErrRefused)
	})
}

// A second transaction on the *sql.Conn that runs a handler would end both transactions, so it is rejected.
func TestHandlerHasExclusiveUseOfSingleConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "known")
		err := db.Connection(func(conn *gorm.DB) error {
			// The handle that Connection passes accumulates conditions and errors.
			conn = conn.Session(&gorm.Session{NewDB: true})
			sweeper := fixture.NewSweeper(t, conn, idempotency.SweeperConfig{})
			_, err := idempotency.Do(conn, "s", "e", nil, func(tx *gorm.DB) error {
				written := make(chan error)
				go func() { written <- fixture.WriteOrder(conn.WithContext(idempotency.WithoutScope(t.Context()))) }()
				fixture.RequireUnsupported(t, <-written)
				_, err := sweeper.Sweep(tx.Statement.Context)
				fixture.RequireUnsupported(t, err)
				_, err = idempotency.Do(conn, "s", "inner", nil, fixture.WriteOrder)
				_, lookup := idempotency.Lookup(t.Context(), conn, "s", "known")
				return errors.Join(err, lookup, fixture.WriteOrder(conn), conn.Take(&fixture.Order{}).Error, fixture.ErrRollback)
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			fixture.AssertOrderCount(t, db, "e", 0)
			fixture.RequireProcessed(t, conn, "e")
			return nil
		})
		fixture.RequireNoError(t, err)
	})
}

// If two handles with separate plugins share a pool, both join a handler that either of them started.
func TestPluginsOnOnePoolShareHandlerScope(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		second := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool)})
		_, err = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			_, err := idempotency.Do(second.WithContext(ctx), "s", "e", nil, fixture.MustNotRun(t))
			fixture.RequireError(t, err, idempotency.ErrReentrant)
			fixture.RequireError(t, idempotency.Forget(ctx, second, "s", "e"), idempotency.ErrReentrant)
			return errors.Join(
				fixture.WriteOrder(second.WithContext(ctx)),
				idempotency.Respond(second.WithContext(ctx), 201, nil),
				fixture.ErrRollback,
			)
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// wrappingPlugin wraps the connection of each statement, as gorm.io/sharding does.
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
	return errors.Join(
		c.Create().Before("*").Register("wrap", wrap),
		c.Query().Before("*").Register("wrap", wrap),
		c.Raw().Before("*").Register("wrap", wrap),
	)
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

// A plugin that wraps the connection still sees the handler's statements, in either registration order.
func TestConnectionWrappingPluginSeesHandlerStatements(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, first := range []bool{true, false} {
			w := &wrappingPlugin{}
			dsn := testdb.Of(t).DSN(t)
			fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}) // Creates the tables.
			db := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
			plugins := []gorm.Plugin{w, idempotency.New(testdb.Configure(t, idempotency.Config{}))}
			if !first {
				slices.Reverse(plugins)
			}
			for _, plugin := range plugins {
				fixture.RequireNoError(t, db.Use(plugin))
			}
			for _, failure := range []error{fixture.ErrRollback, nil} {
				before := w.statements.Load()
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
					return errors.Join(
						fixture.WriteOrder(tx),
						fixture.WriteOrder(db.WithContext(tx.Statement.Context)),
						fixture.WriteOrder(fixture.GlobalHandle(db, tx)),
						fixture.WriteOrder(tx),
						failure,
					)
				})
				fixture.RequireError(t, err, failure)
				if got := w.statements.Load() - before; got != 4 {
					t.Errorf("registered first %t: the plugin got %d statements, want 4", first, got)
				}
			}
			fixture.AssertOrderCount(t, db, "e", 4)
			for _, shared := range []bool{false, true} {
				_, err := idempotency.Do(db, "s", "savepoint", nil, func(tx *gorm.DB) error {
					if shared {
						fixture.CountOrders(t, fixture.GlobalHandle(db, tx), "e")
					}
					// Rolling back to tx's savepoint also discards the other handle's write.
					fixture.RequireError(t, tx.Transaction(func(tx *gorm.DB) error {
						return errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(fixture.GlobalHandle(db, tx)), fixture.ErrRollback)
					}), fixture.ErrRollback)
					return nil
				})
				if err == nil {
					t.Errorf("shared %t: got nil, want an error for the discarded write", shared)
				}
			}
		}
	})
}

// The plugin can neither remove such a wrapper, nor reach the handler's transaction from underneath it.
func TestWriteThroughAWrapperOfTheBarePoolIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		err = fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			store.Statement.ConnPool = &wrappedConnPool{ConnPool: pool, plugin: &wrappingPlugin{}}
			return fixture.WriteOrder(store)
		})
		fixture.RequireError(t, err, idempotency.ErrRefused)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// contextPool is an application-defined pool that executes a statement in the transaction that its context carries.
type contextPool struct{ gorm.ConnPool }

type contextPoolKey struct{}

func (p *contextPool) BeginTx(ctx context.Context, opts *sql.TxOptions) (*sql.Tx, error) {
	return p.ConnPool.(*sql.DB).BeginTx(ctx, opts)
}

func (p *contextPool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if tx, ok := ctx.Value(contextPoolKey{}).(gorm.ConnPool); ok {
		return tx.ExecContext(ctx, query, args...)
	}
	return p.ConnPool.ExecContext(ctx, query, args...)
}

// The plugin cannot tell such a pool from one whose writes survive a rollback.
func TestPoolThatFindsTheTransactionWorksWithAWarning(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plain := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := plain.DB()
		fixture.RequireNoError(t, err)
		logs := &fixture.LogRecorder{}
		db, err := gorm.Open(testdb.Of(t).PoolDialector(&contextPool{ConnPool: pool}), &gorm.Config{Logger: logs})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, db.Use(newPlugin(t)))
		for _, failure := range []error{fixture.ErrRollback, nil} {
			fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				store := db.WithContext(context.WithValue(tx.Statement.Context, contextPoolKey{}, tx.Statement.ConnPool))
				return errors.Join(store.Exec("INSERT INTO orders (event) VALUES ('e')").Error, failure)
			}), failure)
		}
		fixture.AssertOrderCount(t, plain, "e", 1)
		if warnings := logs.LinesAt("warn"); len(warnings) != 1 || !strings.Contains(warnings[0], "embeds gorm.ConnPool") {
			t.Errorf("got the warnings %q, want one about the pool", warnings)
		}
	})
}
