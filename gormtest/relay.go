package gormtest

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// openRelayPool returns a pool that forwards each request to the user's pool, reports it to the recorder, and simulates
// the planned crash. It borrows the user's connections, because a new connection to an in-memory SQLite database would
// open a different database.
func openRelayPool(r *Recorder, crash crashErrors) *sql.DB {
	ctx, cancel := context.WithCancel(context.Background())
	pool := sql.OpenDB(&relayConnector{recorder: r, crash: crash, lifetime: ctx, cancel: cancel})
	pool.SetMaxIdleConns(0) // The journal may need the user's only connection.
	return pool
}

// crashErrors are the errors with which a relay reports a crash.
type crashErrors struct {
	// request is returned to the code under test. The plugin must classify it as it does a real failure of that database.
	request error

	// conn is reported to the user's pool. driver.ErrBadConn discards the connection, and nil keeps it.
	conn error
}

// relayConnector is the driver.Connector of [openRelayPool].
type relayConnector struct {
	recorder   *Recorder
	crash      crashErrors
	lastConnID atomic.Uint32

	// lifetime ends when the pool is closed.
	lifetime context.Context
	cancel   context.CancelFunc
}

// Driver implements driver.Connector.
func (c *relayConnector) Driver() driver.Driver { return c.recorder.userPool.Driver() }

// Connect implements driver.Connector.
func (c *relayConnector) Connect(ctx context.Context) (driver.Conn, error) {
	borrowed, err := c.recorder.userPool.Conn(ctx)
	if err != nil {
		return nil, err
	}
	conn := &relayConn{recorder: c.recorder, crash: c.crash, id: c.lastConnID.Add(1), borrowed: borrowed}
	context.AfterFunc(c.lifetime, func() { _ = conn.Close() })
	return conn, nil
}

// Close also closes the connections of code that is still running, whose locks would block the cleanup.
func (c *relayConnector) Close() error {
	c.cancel()
	return nil
}

// relayConn is a borrowed connection.
type relayConn struct {
	// Conn is nil. It only supplies Begin, which database/sql does not call if there is a BeginTx.
	driver.Conn

	recorder *Recorder
	crash    crashErrors
	id       uint32

	// mu guards the fields below, because the connector may close the connection at any time.
	mu       sync.Mutex
	borrowed *sql.Conn
	tx       *sql.Tx

	// results are the rows of all queries so far. Open ones would keep borrowed from closing.
	results []*sql.Rows
}

// CheckNamedValue implements driver.NamedValueChecker. It leaves the conversion of arguments to the user's driver.
func (c *relayConn) CheckNamedValue(*driver.NamedValue) error { return nil }

// IsValid implements driver.Validator. No connection is reused, so a broken one is never handed out.
func (c *relayConn) IsValid() bool { return false }

// Prepare implements driver.Conn. It sends nothing to the database.
func (c *relayConn) Prepare(query string) (driver.Stmt, error) {
	return relayStmt{conn: c, query: query}, nil
}

// BeginTx implements driver.ConnBeginTx.
func (c *relayConn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	txOptions := &sql.TxOptions{Isolation: sql.IsolationLevel(opts.Isolation), ReadOnly: opts.ReadOnly}
	err := c.send(textBegin, func() (err error) {
		c.tx, err = c.borrowed.BeginTx(context.WithoutCancel(ctx), txOptions)
		return err
	})
	if err != nil {
		return nil, err
	}
	return relayTx{conn: c, ctx: ctx}, nil
}

// Close implements driver.Conn.
func (c *relayConn) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abortLocked()
	return c.borrowed.Close()
}

// send records a request and runs it. At the planned crash it breaks the connection, before or after the request.
func (c *relayConn) send(text string, request func() error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recorder.recordSQL(c.id, text)
	if strings.Contains(text, c.recorder.failuresTable) { // Recording an earlier failure must not use up a planned crash.
		return request()
	}
	timing, crashErr := c.recorder.countRequest(c.crash.request)
	if timing == noCrash {
		return request()
	}
	if timing == crashAfter {
		_ = request()
	}
	c.abortLocked()
	_ = c.borrowed.Raw(func(any) error { return c.crash.conn })
	_ = c.borrowed.Close()
	return crashErr
}

// targetLocked returns where to send a statement. After driver.ErrBadConn, a statement on borrowed itself would wait for
// the open transaction forever. The caller must hold c.mu.
func (c *relayConn) targetLocked() store.Querier {
	if c.tx != nil {
		return c.tx
	}
	return c.borrowed
}

// abortLocked rolls back everything uncommitted, as a server does when a connection breaks. The caller must hold c.mu.
func (c *relayConn) abortLocked() {
	for _, rows := range c.results {
		rows.Next() // SQLite executes a query only when its first row is read.
		_ = rows.Close()
	}
	if c.tx != nil {
		_ = c.tx.Rollback()
	}
	_, _ = c.borrowed.ExecContext(context.Background(), "ROLLBACK")
	c.recorder.releaseKey(c.id)
}

// relayTx is the current transaction of a relayConn.
type relayTx struct {
	conn *relayConn
	ctx  context.Context
}

// Commit implements driver.Tx.
func (t relayTx) Commit() error {
	t.conn.recorder.beforeCommit(t.ctx, t.conn.id)
	return t.end("commit", (*sql.Tx).Commit)
}

// Rollback implements driver.Tx.
func (t relayTx) Rollback() error { return t.end("rollback", (*sql.Tx).Rollback) }

func (t relayTx) end(text string, commitOrRollback func(*sql.Tx) error) error {
	return t.conn.send(text, func() error {
		tx := t.conn.tx
		t.conn.tx = nil
		return commitOrRollback(tx)
	})
}

// relayStmt is a statement of a relayConn.
type relayStmt struct {
	// Stmt is nil. It only supplies Exec and Query, for which database/sql calls the variants with a context.
	driver.Stmt

	conn  *relayConn
	query string
}

// Close implements driver.Stmt.
func (relayStmt) Close() error { return nil }

// NumInput implements driver.Stmt. The number is unknown.
func (relayStmt) NumInput() int { return -1 }

// ExecContext implements driver.StmtExecContext.
func (s relayStmt) ExecContext(ctx context.Context, named []driver.NamedValue) (driver.Result, error) {
	args := sharedtx.SQLArgs(named)
	isClaim := s.conn.recorder.isClaim(s.query)
	if isClaim {
		s.conn.recorder.recordClaimAttempt(claimedKeyOf(args))
	}
	var result sql.Result
	err := s.conn.send(s.query, func() (err error) {
		result, err = s.conn.targetLocked().ExecContext(ctx, s.query, args...)
		return err
	})
	if err != nil {
		return nil, err
	}
	if isClaim {
		inserted, _ := result.RowsAffected()
		if inserted > 0 {
			s.conn.recorder.recordClaim(s.conn.id, claimedKeyOf(args))
		}
	}
	return result, nil
}

// QueryContext implements driver.StmtQueryContext.
func (s relayStmt) QueryContext(ctx context.Context, named []driver.NamedValue) (driver.Rows, error) {
	var result relayRows
	err := s.conn.send(s.query, func() (err error) {
		result.Rows, err = s.conn.targetLocked().QueryContext(ctx, s.query, sharedtx.SQLArgs(named)...) //nolint:rowserrcheck // relayRows.Next checks it.
		if err != nil {
			return err
		}
		s.conn.results = append(s.conn.results, result.Rows)
		result.types, err = result.ColumnTypes()
		return err
	})
	if err != nil {
		return nil, err
	}
	return result, nil
}

// relayRows adapts sql.Rows to driver.Rows.
type relayRows struct {
	*sql.Rows

	types []*sql.ColumnType
}

// Columns implements driver.Rows.
func (r relayRows) Columns() []string {
	names, _ := r.Rows.Columns()
	return names
}

// ColumnTypeScanType implements driver.RowsColumnTypeScanType.
func (r relayRows) ColumnTypeScanType(i int) reflect.Type { return r.types[i].ScanType() }

// ColumnTypeDatabaseTypeName implements driver.RowsColumnTypeDatabaseTypeName.
func (r relayRows) ColumnTypeDatabaseTypeName(i int) string { return r.types[i].DatabaseTypeName() }

// Next implements driver.Rows.
func (r relayRows) Next(row []driver.Value) error {
	if !r.Rows.Next() {
		return cmp.Or(r.Err(), io.EOF)
	}
	dest := make([]any, len(row))
	for i := range row {
		dest[i] = (*any)(&row[i])
	}
	return r.Scan(dest...)
}
