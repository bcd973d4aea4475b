package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
)

// conn is a pgx connection that follows the hints of package pipehint. It sends BEGIN together with the next statement,
// and COMMIT or ROLLBACK together with the previous one. Calls without a hint are passed to pgx.
//
// Only the library's statements are batched. An application's write cannot share a batch with its savepoint: pgx prepares
// and encodes a whole batch before it executes anything, so a failure there would abort the transaction or close the
// connection. A batch also returns some types in another format, and fails on COPY.
type conn struct {
	*pgxConn

	// tx is the current transaction if the library began it, and nil otherwise.
	tx *transaction

	// pendingBegin is the BEGIN that must be sent before the first statement of tx. It is empty once it has been sent.
	pendingBegin string

	mode pgx.QueryExecMode

	// tracerMissesBatches reports that the application's tracer would not see the statements of a batch.
	tracerMissesBatches bool
}

func newConn(inner *stdlib.Conn) *conn {
	config := inner.Conn().Config()
	return &conn{pgxConn: inner, mode: config.DefaultQueryExecMode, tracerMissesBatches: missesBatches(config.Tracer)}
}

func missesBatches(tracer pgx.QueryTracer) bool {
	_, tracesBatches := tracer.(pgx.BatchTracer)
	return tracer != nil && !tracesBatches
}

func (c *conn) followsHints() bool { return !c.tracerMissesBatches }

// pgxConn is an alias for embedding. A field named Conn would hide the method Conn, which callers of sql.Conn.Raw use.
type pgxConn = stdlib.Conn

// beginStatements has the BEGIN statement for each isolation level that the library uses. Only these can be deferred.
var beginStatements = map[sql.IsolationLevel]string{
	sql.LevelDefault:         "begin",
	sql.LevelReadUncommitted: "begin isolation level read uncommitted",
	sql.LevelReadCommitted:   "begin isolation level read committed",
	sql.LevelRepeatableRead:  "begin isolation level repeatable read",
	sql.LevelSerializable:    "begin isolation level serializable",
}

// BeginTx implements driver.ConnBeginTx. If a claim follows, it defers BEGIN until the first statement.
func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	begin, supported := beginStatements[sql.IsolationLevel(opts.Isolation)]
	deferBegin := supported && !opts.ReadOnly && c.followsHints() && pipehint.ClaimFollows(ctx)
	if !deferBegin {
		return c.pgxConn.BeginTx(ctx, opts)
	}
	c.pendingBegin = begin
	c.tx = &transaction{ctx: ctx, conn: c}
	return c.tx, nil
}

// QueryContext implements driver.QueryerContext. It sends the query in one batch with a pending BEGIN, and with ROLLBACK
// if the context has that hint.
func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	if c.tx != nil && pipehint.RollbackFollows(ctx) {
		return c.queryAndRollBack(ctx, query, args)
	}
	if c.pendingBegin != "" {
		return c.sendBatch(ctx, c.newBatch(query, args))
	}
	return c.pgxConn.QueryContext(ctx, query, args)
}

// queryAndRollBack runs the last query of a transaction that is about to be rolled back.
func (c *conn) queryAndRollBack(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	// If BEGIN has not been sent, the query can run as an implicit transaction. The exception is describe_exec, whose
	// two steps a connection pooler could send to different servers.
	if c.isIdle() && c.mode != pgx.QueryExecModeDescribeExec {
		c.pendingBegin = ""
		rows, err := c.pgxConn.QueryContext(ctx, query, args)
		if err != nil {
			return nil, c.handleError(err)
		}
		return rows, nil
	}
	batch := c.newBatch(query, args)
	batch.Queue("rollback")
	return c.sendBatch(ctx, batch)
}

// ExecContext implements driver.ExecerContext. A hint defers the statement until Commit.
func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if err := c.flush(ctx); err != nil {
		return nil, err
	}
	if c.tx != nil && pipehint.CommitFollows(ctx) {
		// COMMIT cannot be sent yet: database/sql accepts statements on the transaction until Commit is called. One from
		// a goroutine that outlived the handler would run after COMMIT, as a separate transaction.
		c.tx.last = &statement{query: query, args: values(args)}
		return driver.RowsAffected(1), nil
	}
	return c.pgxConn.ExecContext(ctx, query, args)
}

// Prepare implements driver.Conn.
func (c *conn) Prepare(query string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), query)
}

// PrepareContext implements driver.ConnPrepareContext.
func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	if err := c.flush(ctx); err != nil {
		return nil, err
	}
	return c.pgxConn.PrepareContext(ctx, query)
}

// flush sends a pending BEGIN in a round trip of its own.
func (c *conn) flush(ctx context.Context) error {
	if c.pendingBegin == "" {
		return nil
	}
	if _, err := c.pgxConn.ExecContext(ctx, c.pendingBegin, nil); err != nil {
		return err
	}
	c.pendingBegin = ""
	return nil
}

// isIdle reports whether the server has no open transaction on the connection.
func (c *conn) isIdle() bool { return c.Conn().PgConn().TxStatus() == 'I' }

// handleError returns the error to report to database/sql for a non-nil err.
//
// If a cached statement no longer exists on the server, or its table has changed, other cached statements are probably
// stale too, and each would fail one delivery. The connection is then closed, and the pool opens a new one. If nothing was
// sent, the result is driver.ErrBadConn, which also makes the pool replace the connection.
func (c *conn) handleError(err error) error {
	if isStaleStatement(err) {
		c.discard()
	}
	if pgconn.SafeToRetry(err) {
		return driver.ErrBadConn
	}
	return err
}

func isStaleStatement(err error) bool {
	const invalidStatementName = "26000"
	pgErr, ok := errors.AsType[*pgconn.PgError](err)
	if !ok {
		return false
	}
	return pgErr.Code == invalidStatementName || pgErr.Routine == "RevalidateCachedQuery"
}

// discard closes the connection without waiting for the server, which rolls back any open transaction.
func (c *conn) discard() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = c.Conn().Close(ctx)
}
