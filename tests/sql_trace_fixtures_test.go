package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// tracedPool opens a pool that reports its statements to w.
func tracedPool(t testing.TB, dsn string, w *sqlTrace) *sql.DB {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		config, err := pgx.ParseConfig(dsn)
		requireError(t, err, nil)
		config.Tracer = w
		return stdlib.OpenDB(*config)
	}
	plain, err := sql.Open(testdb.Of(t).Name, dsn)
	requireError(t, err, nil)
	defer plain.Close()
	return sql.OpenDB(tracedConnector{driver: plain.Driver(), dsn: dsn, trace: w})
}

// tracedConnector traces the MySQL and SQLite drivers, which have no tracing hook.
type tracedConnector struct {
	driver driver.Driver
	dsn    string
	trace  *sqlTrace
}

func (c tracedConnector) Driver() driver.Driver { return c.driver }

func (c tracedConnector) Connect(context.Context) (driver.Conn, error) {
	conn, err := c.driver.Open(c.dsn)
	if err != nil {
		return nil, err
	}
	return tracedConn{conn.(contextualConn), c.trace}, nil
}

type contextualConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

// tracedConn does not report executions of explicitly prepared statements, which the library does not use.
type tracedConn struct {
	contextualConn

	trace *sqlTrace
}

func (c tracedConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.trace.record(nil, query)
	return c.contextualConn.ExecContext(ctx, query, args)
}

func (c tracedConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.trace.record(nil, query)
	return c.contextualConn.QueryContext(ctx, query, args)
}

// BeginTx reports the same text as pgx.
func (c tracedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	text := "begin"
	if level := sql.IsolationLevel(options.Isolation); level != sql.LevelDefault {
		text += " isolation level " + strings.ToLower(level.String())
	}
	c.trace.record(nil, text)
	tx, err := c.contextualConn.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	return tracedTx{tx, c.trace}, nil
}

func (c tracedConn) IsValid() bool {
	validator, validates := c.contextualConn.(driver.Validator)
	return !validates || validator.IsValid()
}

type tracedTx struct {
	driver.Tx

	trace *sqlTrace
}

func (t tracedTx) Commit() error {
	t.trace.record(nil, "commit")
	return t.Tx.Commit()
}

func (t tracedTx) Rollback() error {
	t.trace.record(nil, "rollback")
	return t.Tx.Rollback()
}
