package sqlite

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// writeTx is a transaction that may write. It keeps its connection until commitAndRelease or Rollback returns.
type writeTx struct {
	transaction

	// origin is where the transaction began: a *sql.Conn, or an application's own pool type.
	origin gorm.ConnPool

	// ownedConn is the connection that was taken from the pool. It is nil if the connection is the caller's.
	ownedConn *sql.Conn

	// stopWatching keeps the end of the context from rolling back. It returns false if that is too late.
	stopWatching func() bool
}

// transaction is a *sql.Tx, or an application's own type.
type transaction interface {
	gorm.ConnPool
	gorm.TxCommitter
}

// beginWrite begins a transaction that is rolled back when ctx ends. The caller must end ctx afterwards.
//
// It hides ctx from database/sql, which would also close the connection, and an in-memory database with it.
func beginWrite(ctx context.Context, pool gorm.ConnPool) (*writeTx, error) {
	w := &writeTx{}
	if db, ok := gormconn.Unwrap(pool).(*sql.DB); ok {
		conn, err := db.Conn(ctx)
		if err != nil {
			return nil, fmt.Errorf("idempotency: begin: %w", err)
		}
		w.ownedConn = conn
		pool = conn
	}
	begun, err := gormconn.BeginTx(context.WithoutCancel(ctx), pool, &sql.TxOptions{})
	if err != nil {
		w.releaseConn()
		return nil, recognize(err)
	}
	w.transaction = gormconn.Unwrap(begun).(transaction)
	w.origin = gormconn.Unwrap(pool)
	w.stopWatching = context.AfterFunc(ctx, func() { _ = w.Rollback() })
	return w, nil
}

// Rollback implements gorm.TxCommitter.
func (w *writeTx) Rollback() error {
	defer w.releaseConn()
	return w.transaction.Rollback()
}

// commitAndRelease commits. An error means that nothing was committed, unless it wraps store.ErrOutcomeUnknown.
//
// SQLite keeps a transaction open if its commit fails on a lock or a deferred constraint. database/sql considers it
// ended, and not every driver rolls it back. So that happens here, before the connection returns to the pool.
func (w *writeTx) commitAndRelease() error {
	if !w.stopWatching() {
		return fmt.Errorf("idempotency: before the commit: %w", sql.ErrTxDone)
	}
	defer w.releaseConn()
	err := w.Commit()
	if err == nil {
		return nil
	}
	wasStillOpen := w.rollBackFailedCommit() == nil
	if wasStillOpen || isRejectedCommit(err) {
		return fmt.Errorf("idempotency: commit: %w", recognize(err))
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// rollBackFailedCommit returns an error if the transaction had already ended.
func (w *writeTx) rollBackFailedCommit() error {
	_ = w.transaction.Rollback() // An application's own transaction type may have failed before it reached the driver.
	_, err := w.origin.ExecContext(context.Background(), RollbackStatement)
	return err
}

func (w *writeTx) releaseConn() {
	if w.ownedConn != nil {
		_ = w.ownedConn.Close()
	}
}

// autocommitTx stands in for a read-only transaction. mattn/go-sqlite3 ignores sql.TxOptions.ReadOnly, so with
// _txlock=immediate a real one would wait for the write lock.
type autocommitTx struct{ statementRunner }

// statementRunner has its own name so that gormconn.Unwrap does not remove autocommitTx.
type statementRunner interface{ gorm.ConnPool }

// Commit implements gorm.TxCommitter.
func (*autocommitTx) Commit() error { return nil }

// Rollback implements gorm.TxCommitter.
func (*autocommitTx) Rollback() error { return nil }
