package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
)

// conn is a connection of pgx that sends BEGIN with the statement after it, and COMMIT or ROLLBACK with the one before
// it, where the library asks for that. Everything else is the connection's own.
type conn struct {
	*pgxConn

	open    *transaction    // the one that is under way, if it is the library's
	waiting []string        // for the next statement in it: its BEGIN, or savepoints
	known   map[string]bool // statements that were executed by themselves, and whether a batch returns the same rows
}

// pgxConn by another name: embedded as Conn, it would hide its method Conn, which code that uses sql.Conn.Raw looks
// for.
type pgxConn = stdlib.Conn

// beginnings are the transactions whose BEGIN can wait: those that the library begins.
var beginnings = map[sql.IsolationLevel]string{
	sql.LevelDefault:         "begin",
	sql.LevelReadUncommitted: "begin isolation level read uncommitted",
	sql.LevelReadCommitted:   "begin isolation level read committed",
	sql.LevelRepeatableRead:  "begin isolation level repeatable read",
	sql.LevelSerializable:    "begin isolation level serializable",
}

// BeginTx implements driver.ConnBeginTx.
func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	begin, known := beginnings[sql.IsolationLevel(opts.Isolation)]
	if !known || opts.ReadOnly || !pipehint.ClaimFollows(ctx) {
		return c.pgxConn.BeginTx(ctx, opts)
	}
	c.waiting, c.open = []string{begin}, &transaction{ctx: ctx, conn: c}
	return c.open, nil
}

// QueryContext implements driver.QueryerContext. What waits travels with it, and ROLLBACK if it is marked with that.
func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	last := c.open != nil && pipehint.RollbackFollows(ctx)
	if len(c.waiting) == 0 && !last {
		return c.pgxConn.QueryContext(ctx, query, args)
	}
	if last && c.open.status() == idle && c.Conn().Config().DefaultQueryExecMode != pgx.QueryExecModeDescribeExec {
		c.waiting = nil // alone it is a transaction by itself; but that mode has two steps, which a pooler may send to two servers
		found, err := c.pgxConn.QueryContext(ctx, query, args)
		return found, c.renewed(err)
	}
	travels := last || c.open.status() == idle || c.known[query] && batches(query, args)
	if !travels {
		if err := c.sendWaiting(ctx); err != nil {
			return nil, err
		}
		found, err := c.pgxConn.QueryContext(ctx, query, args)
		if err == nil {
			c.know(query, readable(found))
		}
		return found, err
	}
	found, err := c.sendTogether(ctx, query, args, last)
	if err != nil {
		return nil, err
	}
	return found, nil
}

// sendTogether sends what waits and a statement in one round trip, and ROLLBACK if that comes last. What was not
// executed goes on waiting: nothing may run without it.
func (c *conn) sendTogether(ctx context.Context, query string, args []driver.NamedValue, last bool) (found *rows, err error) {
	if c.Conn().IsClosed() {
		return nil, driver.ErrBadConn
	}
	batch := &pgx.Batch{}
	for _, before := range c.waiting {
		batch.Queue(before)
	}
	batch.Queue(query, values(args)...)
	if last {
		batch.Queue("rollback")
	}
	results := c.Conn().SendBatch(ctx, batch)
	for len(c.waiting) > 0 && err == nil {
		if _, err = results.Exec(); err == nil {
			c.waiting = c.waiting[1:]
		}
	}
	if err == nil {
		found, err = readAll(c.Conn().TypeMap(), results)
	}
	if err = c.ended(results, err); err != nil {
		delete(c.known, query)
	}
	return found, err
}

// know notes a statement that was executed by itself. Only then may it travel with a savepoint: a batch is prepared
// before any of it is executed, and what the server refuses to prepare aborts the transaction without the savepoint.
func (c *conn) know(query string, readable bool) {
	if c.known == nil || len(c.known) == maxKnown {
		c.known = make(map[string]bool)
	}
	c.known[query] = c.known[query] || readable
}

const maxKnown = 512 // as many as pgx keeps prepared

// batches reports whether a batch takes a statement: it has to be a single command, without pgx's options for it.
func batches(query string, args []driver.NamedValue) bool {
	if len(args) > 0 {
		switch args[0].Value.(type) {
		case pgx.QueryExecMode, pgx.QueryResultFormats, pgx.QueryResultFormatsByOID:
			return false
		}
	}
	return !strings.Contains(query, ";")
}

// ended ends a batch, so that the connection can be used again. It takes two calls: after rows that ended with an error
// the first one of pgx 5.7 returns that error and leaves the connection busy.
func (c *conn) ended(results pgx.BatchResults, err error) error {
	_ = results.Close()
	if closed := results.Close(); err == nil {
		err = closed
	}
	return c.renewed(err)
}

// renewed closes a connection on which pgx would go on with a statement that the server no longer has, or whose table
// has changed. The pool opens another, also for a statement that was not sent.
func (c *conn) renewed(err error) error {
	var refused *pgconn.PgError
	if errors.As(err, &refused) && (refused.Code == "26000" || refused.Routine == "RevalidateCachedQuery") {
		c.discard()
	}
	if err != nil && pgconn.SafeToRetry(err) {
		return driver.ErrBadConn
	}
	return err
}

// discard closes the connection without waiting for the server, which rolls back.
func (c *conn) discard() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = c.Conn().Close(ctx)
}

// ExecContext implements driver.ExecerContext. One that is marked waits: for Commit, since from then on database/sql
// lets nobody else use the transaction, and what a goroutine that the handler left behind executes after COMMIT would
// be a transaction of its own; or for the next statement.
func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	_, known := c.known[query]
	switch {
	case c.open == nil:
		return c.pgxConn.ExecContext(ctx, query, args)
	case len(c.waiting) == 0 && pipehint.CommitFollows(ctx):
		c.open.last = &statement{query, values(args)}
		return driver.RowsAffected(1), nil
	case !c.Conn().PgConn().IsBusy() && pipehint.WriteFollows(ctx):
		c.waiting = append(c.waiting, strings.Split(query, "; ")...)
		return driver.RowsAffected(0), nil
	case len(c.waiting) > 0 && known && batches(query, args):
		found, err := c.sendTogether(ctx, query, args, false)
		if err != nil {
			return nil, err
		}
		return driver.RowsAffected(found.affected), nil
	}
	waited := len(c.waiting) > 0
	if err := c.sendWaiting(ctx); err != nil {
		return nil, err
	}
	result, err := c.pgxConn.ExecContext(ctx, query, args)
	if err == nil && waited {
		c.know(query, false)
	}
	return result, err
}

// Prepare implements driver.Conn.
func (c *conn) Prepare(query string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), query)
}

// PrepareContext implements driver.ConnPrepareContext.
func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	if err := c.sendWaiting(ctx); err != nil {
		return nil, err
	}
	return c.pgxConn.PrepareContext(ctx, query)
}

// sendWaiting sends by itself what has waited for another statement than this.
func (c *conn) sendWaiting(ctx context.Context) error {
	if len(c.waiting) == 0 {
		return nil
	}
	_, err := c.pgxConn.ExecContext(ctx, strings.Join(c.waiting, "; "), nil)
	if err == nil {
		c.waiting = nil
	}
	return err
}

func values(args []driver.NamedValue) []any {
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg.Value
	}
	return values
}
