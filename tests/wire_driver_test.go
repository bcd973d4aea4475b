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

// wiredPool opens a pool that reports its statements to w.
func wiredPool(t testing.TB, dsn string, w *wire) *sql.DB {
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
	return sql.OpenDB(wiredConnector{driver: plain.Driver(), dsn: dsn, wire: w})
}

// wiredConnector traces the MySQL and SQLite drivers, which have no tracing hook.
type wiredConnector struct {
	driver driver.Driver
	dsn    string
	wire   *wire
}

func (c wiredConnector) Driver() driver.Driver { return c.driver }

func (c wiredConnector) Connect(context.Context) (driver.Conn, error) {
	conn, err := c.driver.Open(c.dsn)
	if err != nil {
		return nil, err
	}
	return wiredConn{conn.(contextualConn), c.wire}, nil
}

type contextualConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

// wiredConn does not report executions of explicitly prepared statements, which the library does not use.
type wiredConn struct {
	contextualConn

	wire *wire
}

func (c wiredConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.wire.record(nil, query)
	return c.contextualConn.ExecContext(ctx, query, args)
}

func (c wiredConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.wire.record(nil, query)
	return c.contextualConn.QueryContext(ctx, query, args)
}

// BeginTx reports the same text as pgx.
func (c wiredConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	text := "begin"
	if level := sql.IsolationLevel(options.Isolation); level != sql.LevelDefault {
		text += " isolation level " + strings.ToLower(level.String())
	}
	c.wire.record(nil, text)
	tx, err := c.contextualConn.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	return wiredTx{tx, c.wire}, nil
}

func (c wiredConn) IsValid() bool {
	validator, validates := c.contextualConn.(driver.Validator)
	return !validates || validator.IsValid()
}

type wiredTx struct {
	driver.Tx

	wire *wire
}

func (t wiredTx) Commit() error {
	t.wire.record(nil, "commit")
	return t.Tx.Commit()
}

func (t wiredTx) Rollback() error {
	t.wire.record(nil, "rollback")
	return t.Tx.Rollback()
}
