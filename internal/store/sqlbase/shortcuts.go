package sqlbase

import (
	"context"
	"database/sql"
	"runtime"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Shortcuts make the standalone calls on one pool cheaper. Their claims insert completed keys, so that a handler without
// a response needs no UPDATE, and they reuse prepared statements.
//
// A pool has no shortcuts if anything could notice that: a driver that wraps or mocks the real one, a trigger, view or
// routine that involves the key table, or connections that read uncommitted rows.
type Shortcuts struct {
	// statements is keyed by the text of each statement. It does not change.
	statements map[string]*sql.Stmt
}

// PrepareShortcuts returns shortcuts that have prepared the given statements on pool.
func PrepareShortcuts(ctx context.Context, pool *sql.DB, queries ...string) (*Shortcuts, error) {
	statements := make(map[string]*sql.Stmt, len(queries))
	for _, query := range queries {
		statement, err := pool.PrepareContext(ctx, query) //nolint:sqlclosecheck // closeStatements closes it.
		if err != nil {
			closeStatements(statements)
			return nil, err //nolint:wrapcheck // ShortcutCache.Get only classifies it.
		}
		statements[query] = statement
	}
	shortcuts := &Shortcuts{statements: statements}
	// A plugin has no Close, and an application may register any number of them on one pool.
	runtime.AddCleanup(shortcuts, func(statements map[string]*sql.Stmt) { go closeStatements(statements) }, statements)
	return shortcuts, nil
}

func closeStatements(statements map[string]*sql.Stmt) {
	for _, statement := range statements {
		_ = statement.Close()
	}
}

// Completion returns what a claim does about completed_at. s may be nil.
func (s *Shortcuts) Completion() Completion {
	if s == nil {
		return CompleteLater
	}
	return CompleteNow
}

// On returns conn, which is the pool or one of its *sql.Tx, changed so that it uses the prepared statements.
func (s *Shortcuts) On(conn gorm.ConnPool) gorm.ConnPool {
	return preparedConn{ConnPool: conn, shortcuts: s}
}

type preparedConn struct {
	gorm.ConnPool

	shortcuts *Shortcuts
}

// statement returns the prepared form of query, or nil. A transaction closes its copy when it ends.
func (c preparedConn) statement(ctx context.Context, query string) *sql.Stmt {
	statement := c.shortcuts.statements[query]
	if tx, inTx := c.ConnPool.(*sql.Tx); inTx && statement != nil {
		return tx.StmtContext(ctx, statement)
	}
	return statement
}

func (c preparedConn) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if statement := c.statement(ctx, query); statement != nil { //nolint:sqlclosecheck // It is shared.
		return statement.ExecContext(ctx, args...)
	}
	return c.ConnPool.ExecContext(ctx, query, args...)
}

func (c preparedConn) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	if statement := c.statement(ctx, query); statement != nil { //nolint:sqlclosecheck // It is shared.
		return statement.QueryContext(ctx, args...)
	}
	return c.ConnPool.QueryContext(ctx, query, args...)
}

// ShortcutCache remembers the shortcuts of each pool. It is safe for concurrent use.
type ShortcutCache struct {
	// Find returns the shortcuts of a pool, or nil if it has none. e runs statements on that pool.
	Find func(ctx context.Context, pool *sql.DB, e store.Executor) (*Shortcuts, error)

	// Errors classifies the errors of Find.
	Errors store.ErrorClassifier

	pools sync.Map
}

// Get returns the shortcuts of a standalone call, or nil. It may need a connection, so the call must not hold one.
//
// A call works without shortcuts, so an error is not returned. If it may be temporary, the next call tries again.
func (c *ShortcutCache) Get(ctx context.Context, params store.ClaimParams) *Shortcuts {
	// An application's wrapper may begin its transactions on another pool.
	pool, isPool := gormconn.Unwrap(params.Conn).(*sql.DB)
	if !isPool || !gormconn.IsUnwrapped(params.Conn) {
		return nil
	}
	if known, found := c.pools.Load(pool); found {
		return known.(*Shortcuts)
	}
	anyError := func(error) bool { return true }
	shortcuts, err := c.Find(ctx, pool, store.Executor{Conn: pool, Logger: params.Logger, Expected: anyError})
	if err != nil && !c.isPermanent(err) {
		return nil
	}
	known, _ := c.pools.LoadOrStore(pool, shortcuts)
	return known.(*Shortcuts)
}

func (c *ShortcutCache) isPermanent(err error) bool {
	return c.Errors.IsFromServer(err) && !c.Errors.IsTransient(err) && !c.Errors.IsInterrupted(err)
}

// HasRows reports whether a query returns a row.
func HasRows(ctx context.Context, e store.Executor, query string, args ...any) (bool, error) {
	found := false
	err := e.Query(ctx, func(*sql.Rows) error {
		found = true
		return nil
	}, query, args...)
	return found, err
}
