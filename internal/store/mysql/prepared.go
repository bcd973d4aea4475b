package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"runtime"
	"weak"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// A response is sent as a parameter, and the driver spends a round trip on preparing each statement that has one. This
// file saves that round trip for standalone calls, by keeping the UPDATE that stores a response prepared.
//
// A prepared statement is bound to the database in which it was prepared, and ignores a later USE. So this one also
// matches the claim's time, which no row of another database has. If it stores nothing, the ordinary UPDATE decides.

// sameClaim follows the WHERE clause of the prepared UPDATE. Its argument is the claim time.
const sameClaim = " AND claimed_at = ?"

// preparedUpdate is the prepared UPDATE of one pool.
type preparedUpdate struct {
	// statement is weak because it refers to its pool. The pool keeps its open statements alive. It is zero if the pool
	// does not use a prepared UPDATE.
	statement weak.Pointer[sql.Stmt]
}

// prepareUpdate prepares the UPDATE, once per pool. That takes a connection, so it must precede the transaction. It
// ignores errors, because the ordinary UPDATE works without it.
func (t *tx) prepareUpdate() {
	pool := t.plainPool()
	if pool == nil || t.conn != nil {
		return
	}
	if _, known := t.store.updates.Load(pool); known {
		return
	}
	if !t.store.preparing.TryLock() { // Otherwise each delivery that waits for a new pool would prepare it.
		return
	}
	defer t.store.preparing.Unlock()
	interpolates, err := interpolatesParams(t.ctx, pool)
	if err != nil {
		return
	}
	if interpolates { // The application may have chosen that for a proxy, which a prepared statement would pin.
		t.store.updates.Swap(pool, &preparedUpdate{})
		return
	}
	statement, err := pool.PrepareContext(t.ctx, sqlbase.CompleteStatement(t.store.keys.Name, 1)+sameClaim)
	if err != nil {
		return
	}
	update := &preparedUpdate{statement: weak.Make(statement)}
	runtime.AddCleanup(update, closeStatement, update.statement) // A plugin has no Close, and its pool may outlive it.
	t.store.updates.Swap(pool, update)
}

func closeStatement(pointer weak.Pointer[sql.Stmt]) {
	if statement := pointer.Value(); statement != nil {
		go func() { _ = statement.Close() }() // A cleanup must not block.
	}
}

// plainPool returns the pool of a standalone call, or nil if the pool or its driver is wrapped. A wrapper may begin its
// transactions elsewhere, and must see every statement.
func (t *tx) plainPool() *sql.DB {
	pool, isPool := gormconn.Unwrap(t.params.Conn).(*sql.DB)
	if !isPool || !gormconn.IsUnwrapped(t.params.Conn) || !hasPlainDriver(pool) {
		return nil
	}
	return pool
}

// interpolatesParams reports whether the DSN has interpolateParams. Without it, the driver declines to run a statement
// that has arguments and is not prepared.
func interpolatesParams(ctx context.Context, pool *sql.DB) (bool, error) {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	err = conn.Raw(func(driverConn any) error {
		execer, canExec := driverConn.(driver.ExecerContext)
		if !canExec {
			return driver.ErrSkip
		}
		_, err := execer.ExecContext(ctx, "DO ?", []driver.NamedValue{{Ordinal: 1, Value: int64(0)}})
		return err
	})
	if errors.Is(err, driver.ErrSkip) {
		return false, nil
	}
	return true, err
}

// driverProbe is the result of probeDriver.
type driverProbe struct {
	interpolates bool
	isMariaDB    bool
}

// probeDriver is interpolatesParams for a transaction, or a wrapped driver. It asks the server, which names a column after the
// text that it has received. e must not inline arguments.
func probeDriver(ctx context.Context, e store.Executor) (probed driverProbe, err error) {
	scan := func(rows *sql.Rows) error {
		names, err := rows.Columns()
		if err != nil {
			return err
		}
		probed.interpolates = names[0] == "7"
		return rows.Scan(new(any), &probed.isMariaDB)
	}
	err = e.Query(ctx, scan, "SELECT ?, 0 /*M! + 1*/", 7)
	return probed, err
}

// storeResponse completes the claimed key with a response. It uses the pool's prepared UPDATE if there is one.
func (t *tx) storeResponse(source string, response store.Response) error {
	ordinaryUpdate := func() error {
		return t.store.keys.Complete(t.ctx, t.parameterExecutor(), source, t.claimed, response, "")
	}
	pool := t.plainPool()
	update, known := t.store.updates.Load(pool)
	if !known {
		return ordinaryUpdate()
	}
	statement := update.statement.Value()
	sqlTx, isPlainTx := t.currentConn().(*sql.Tx)
	if statement == nil || !isPlainTx {
		return ordinaryUpdate()
	}

	conn := statementConn{ConnPool: sqlTx, statement: sqlTx.StmtContext(t.ctx, statement)}
	e := store.Executor{Conn: conn, Logger: t.params.Logger, Expected: isStaleStatement}
	err := t.store.keys.Complete(t.ctx, e, source, t.claimed, response, sameClaim, t.claimedAt.Format(sqlbase.TimeLayout))
	if !errors.Is(err, sqlbase.ErrKeyGone) && !isStaleStatement(err) {
		return err
	}
	if err := ordinaryUpdate(); err != nil {
		return err
	}
	// The key was there, so the prepared UPDATE does not work on this pool: it changes databases, its table rounds claim
	// times, or a proxy loses statements.
	t.store.updates.Swap(pool, &preparedUpdate{})
	return nil
}

// statementConn runs a prepared statement in place of its text.
type statementConn struct {
	gorm.ConnPool

	statement *sql.Stmt
}

func (c statementConn) ExecContext(ctx context.Context, _ string, args ...any) (sql.Result, error) {
	return c.statement.ExecContext(ctx, args...)
}

func (c statementConn) QueryContext(ctx context.Context, _ string, args ...any) (*sql.Rows, error) {
	return c.statement.QueryContext(ctx, args...)
}

// isStaleStatement reports whether a prepared statement failed where a new one may succeed.
func isStaleStatement(err error) bool {
	const (
		erUnknownDatabase  errorNumber = 1049
		erUnknownStatement errorNumber = 1243
		erNeedReprepare    errorNumber = 1615
	)
	return isMissingObject(err) || hasNumber(recognize(err), erUnknownDatabase, erUnknownStatement, erNeedReprepare)
}
