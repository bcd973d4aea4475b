package gormtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"

	"github.com/DATA-DOG/go-sqlmock"
)

// newMockPool returns a mock, and a pool on which its rejections are mismatchErrors.
func newMockPool() (*sql.DB, *Mock, error) {
	dsn := "gormtest_" + rand.Text()
	plain, inner, err := sqlmock.NewWithDSN(dsn)
	if err != nil {
		return nil, nil, err
	}
	defer plain.Close() // The mock exists while it has a connection, so this must follow the Ping.

	found := &mismatches{mock: inner}
	transactions := &openTransactions{}
	concise := conciseMock{Sqlmock: inner, mismatches: found, transactions: transactions}
	mock := &Mock{Sqlmock: concise, mismatches: found, transactions: transactions}
	pool := sql.OpenDB(mockConnector{driver: plain.Driver(), dsn: dsn, mock: mock})
	return pool, mock, pool.Ping()
}

type mockConnector struct {
	driver driver.Driver
	dsn    string
	mock   *Mock
}

// Driver implements driver.Connector. The plugin recognizes a mock by it.
func (c mockConnector) Driver() driver.Driver { return c.driver }

// Connect implements driver.Connector.
func (c mockConnector) Connect(context.Context) (driver.Conn, error) {
	conn, err := c.driver.Open(c.dsn)
	if err != nil {
		return nil, err
	}
	return &mockConn{
		sqlmockConn:   conn.(sqlmockConn),
		Sqlmock:       unwrapMock(c.mock),
		mismatches:    c.mock.mismatches,
		transactions:  c.mock.transactions,
		serverSetting: c.mock.serverSetting,
	}, nil
}

// sqlmockConn is a connection of go-sqlmock, which is also its own transaction.
type sqlmockConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
	driver.NamedValueChecker
	driver.Pinger
	driver.Tx
}

// mockConn passes the errors of a mock's connection through mismatches.check. Like that connection, it is a Sqlmock.
type mockConn struct {
	sqlmockConn
	sqlmock.Sqlmock

	mismatches    *mismatches
	transactions  *openTransactions
	serverSetting func(query string) (driver.Value, bool)

	// tx is nil outside a transaction. database/sql serializes the calls on a connection.
	tx *mockTx
}

// IsValid implements driver.Validator. Without it and ResetSession, database/sql discards the connection of a transaction
// whose context has ended, and go-sqlmock accepts no new connection once its last one is closed.
func (c *mockConn) IsValid() bool { return true }

// ResetSession implements driver.SessionResetter.
func (c *mockConn) ResetSession(context.Context) error { return nil }

// awaitOtherRollbacks orders a statement outside a transaction after the rollbacks that database/sql has yet to send.
func (c *mockConn) awaitOtherRollbacks() {
	if c.tx == nil {
		c.transactions.awaitRollbacks()
	}
}

// BeginTx implements driver.ConnBeginTx.
func (c *mockConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	c.awaitOtherRollbacks()
	if _, err := c.sqlmockConn.BeginTx(ctx, options); err != nil {
		return nil, c.check(err, "BEGIN", nil)
	}
	c.tx = &mockTx{expected: make(map[string]bool)}
	c.transactions.begin(ctx, c)
	return c, nil
}

// Commit implements driver.Tx.
func (c *mockConn) Commit() error {
	defer c.transactions.end(c)
	c.tx = nil
	return c.check(c.sqlmockConn.Commit(), "COMMIT", nil)
}

// Rollback implements driver.Tx.
func (c *mockConn) Rollback() error {
	defer c.transactions.end(c)
	c.tx = nil
	return c.check(c.sqlmockConn.Rollback(), "ROLLBACK", nil)
}

// ExecContext implements driver.ExecerContext.
func (c *mockConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	c.awaitOtherRollbacks()
	if c.tx != nil && isBookkeeping(query) {
		return c.execBookkeeping(ctx, query)
	}
	c.meetSavepointExpectation(ctx)
	result, err := c.sqlmockConn.ExecContext(ctx, query, args)
	return result, c.check(err, query, args)
}

// QueryContext implements driver.QueryerContext.
func (c *mockConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	c.awaitOtherRollbacks()
	c.meetSavepointExpectation(ctx)
	rows, err := c.sqlmockConn.QueryContext(ctx, query, args)
	if value, isSetting := c.serverSetting(query); isSetting && isRejection(err) {
		return &settingRows{value: value}, nil
	}
	return rows, c.check(err, query, args)
}

// PrepareContext implements driver.ConnPrepareContext.
func (c *mockConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	c.awaitOtherRollbacks()
	prepared, err := c.sqlmockConn.PrepareContext(ctx, query)
	if err != nil {
		return nil, c.check(err, query, nil)
	}
	return mockStmt{Stmt: prepared, conn: c, query: query}, nil
}

func (c *mockConn) check(err error, query string, args []driver.NamedValue) error {
	if err == nil {
		return nil
	}
	values := make([]driver.Value, len(args))
	for i, arg := range args {
		values[i] = arg.Value
	}
	return c.mismatches.check(err, describeSQL(c.mismatches.tableOf(query), query, values))
}

// mockStmt is a prepared statement. It runs on its mockConn, so that a rejection is noticed.
type mockStmt struct {
	driver.Stmt

	conn  *mockConn
	query string
}

// ExecContext implements driver.StmtExecContext.
func (s mockStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.ExecContext(ctx, s.query, args)
}

// QueryContext implements driver.StmtQueryContext.
func (s mockStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.QueryContext(ctx, s.query, args)
}
