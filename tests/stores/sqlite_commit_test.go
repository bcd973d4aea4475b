package stores_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"runtime"
	"testing"
	"time"

	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// savepointConn serves a pool from one open transaction, and maps Begin to a savepoint, as go-txdb does.
type savepointConn struct{ driver.Conn }

func (c savepointConn) Connect(context.Context) (driver.Conn, error) { return c, nil }
func (savepointConn) Driver() driver.Driver                          { return nil }
func (savepointConn) Close() error                                   { return nil }
func (c savepointConn) Begin() (driver.Tx, error)                    { return c, c.exec("SAVEPOINT test") }
func (c savepointConn) Commit() error                                { return c.exec("RELEASE test") }
func (c savepointConn) Rollback() error                              { return c.exec("ROLLBACK TO test; RELEASE test") }

func (c savepointConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return c.Conn.(driver.ExecerContext).ExecContext(ctx, query, args)
}

func (c savepointConn) exec(query string) error {
	_, err := c.ExecContext(context.Background(), query, nil)
	return err
}

// onPool returns a handle on a pool of any type and any SQLite driver.
func onPool(t *testing.T, b backend, pool gorm.ConnPool) *gorm.DB {
	t.Helper()
	b.dialector = func(string) gorm.Dialector { return sqlite.New(sqlite.Config{Conn: pool}) }
	return b.connect(t, "", idempotency.Config{})
}

func poolOf(t *testing.T, db *gorm.DB) *sql.DB {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	return pool
}

func TestDeliveryDoesNotCommitTheTransactionOfATest(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		plain, dsn := b.open(t)
		conn, err := poolOf(t, plain).Driver().Open(dsn)
		requireNoError(t, err)
		defer conn.Close()
		outer := savepointConn{Conn: conn}
		requireNoError(t, outer.exec("BEGIN"))
		db := onPool(t, b, sql.OpenDB(outer))

		requireNoError(t, do(db, "e", createOrder("e")))
		requireNoError(t, do(db, "forgotten", noEffect))
		requireNoError(t, idempotency.Forget(t.Context(), db, "shop", "forgotten"))
		assertCounts(t, db, 1, 1)
		requireNoError(t, outer.exec("ROLLBACK"))
		assertCounts(t, plain, 0, 0)
	})
}

// plainCommitConnector opens connections that, like those of some drivers, never roll back after a failed COMMIT.
type plainCommitConnector struct {
	driver driver.Driver
	dsn    string
}

func (c plainCommitConnector) Driver() driver.Driver { return c.driver }

func (c plainCommitConnector) Connect(context.Context) (driver.Conn, error) {
	conn, err := c.driver.Open(c.dsn)
	return plainCommitConn{savepointConn{Conn: conn}}, err
}

type plainCommitConn struct{ savepointConn }

func (c plainCommitConn) Close() error              { return c.Conn.Close() }
func (c plainCommitConn) Begin() (driver.Tx, error) { return c, c.exec("BEGIN") }
func (c plainCommitConn) Commit() error             { return c.exec("COMMIT") }
func (c plainCommitConn) Rollback() error           { return c.exec("ROLLBACK") }

// ownPool is an application's own pool type, on which the library cannot reserve a connection.
type ownPool struct{ *sql.DB }

func (p *ownPool) GetDBConn() (*sql.DB, error) { return p.DB, nil }

// Without WAL, an open read makes COMMIT fail, and SQLite keeps the transaction open.
func TestBusyCommitIsRolledBack(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		b.dsn = fileDSN("_busy_timeout=10&_pragma=busy_timeout(10)")
		for _, name := range []string{"driver", "driver that does not roll back", "own pool type"} {
			t.Run(name, func(t *testing.T) {
				other, dsn := b.open(t)
				pool := sql.OpenDB(plainCommitConnector{driver: poolOf(t, other).Driver(), dsn: dsn})
				db := map[string]*gorm.DB{
					"driver":                         b.connect(t, dsn, idempotency.Config{}),
					"driver that does not roll back": onPool(t, b, pool),
					"own pool type":                  onPool(t, b, &ownPool{DB: pool}),
				}[name]
				poolOf(t, db).SetMaxOpenConns(1)
				reader := other.Begin()
				defer reader.Rollback()
				assertCounts(t, reader, 0, 0)

				err := do(db, "e", createOrder("e"))
				assertError(t, err, nil, "idempotency: commit")
				if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrOutcomeUnknown) {
					t.Errorf("got %v, want a transient error with a known outcome", err)
				}
				assertCounts(t, db, 0, 0)
				requireNoError(t, reader.Rollback().Error)
				requireNoError(t, do(db, "e", createOrder("e"), idempotency.WithWait(time.Minute)))
				assertCounts(t, db, 1, 1)
			})
		}
	})
}

// A duplicate that is waiting for the connection of a failed commit must not see that transaction's key.
func TestBusyCommitIsInvisibleToTheNextUser(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		b.dsn = fileDSN("_busy_timeout=10&_pragma=busy_timeout(10)")
		for name, wrap := range map[string]func(*sql.DB) gorm.ConnPool{
			"plain pool":    func(pool *sql.DB) gorm.ConnPool { return pool },
			"own pool type": func(pool *sql.DB) gorm.ConnPool { return &ownPool{DB: pool} },
		} {
			t.Run(name, func(t *testing.T) {
				other, dsn := b.open(t)
				pool := sql.OpenDB(plainCommitConnector{driver: poolOf(t, other).Driver(), dsn: dsn})
				db := onPool(t, b, wrap(pool))
				pool.SetMaxOpenConns(1)
				reader := other.Begin()
				defer reader.Rollback()
				assertCounts(t, reader, 0, 0)

				var keys int
				read := make(chan error, 1)
				err := do(db, "e", func(*gorm.DB) error {
					waits := pool.Stats().WaitCount
					go func() { read <- pool.QueryRowContext(t.Context(), "SELECT count(*) FROM idempotency_keys").Scan(&keys) }()
					for pool.Stats().WaitCount == waits { // The test's timeout limits this loop.
						runtime.Gosched()
					}
					return nil
				})
				assertError(t, err, nil, "idempotency: commit")
				requireNoError(t, <-read)
				if keys != 0 {
					t.Errorf("got %d keys after the failed commit, want none", keys)
				}
			})
		}
	})
}
