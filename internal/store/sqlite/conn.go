package sqlite

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// writeTx is a transaction that may write. It releases its connection in Rollback, which is how it ends even after a
// commit: see commitAndRelease.
type writeTx struct {
	transaction

	// ownedConn is the connection that was taken from the pool. It is nil if the connection is the caller's.
	ownedConn *sql.Conn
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
	context.AfterFunc(ctx, func() { _ = w.Rollback() })
	return w, nil
}

// Rollback implements gorm.TxCommitter.
func (w *writeTx) Rollback() error {
	defer w.releaseConn()
	return w.transaction.Rollback()
}

// commitAndRelease sends COMMIT as a statement. A COMMIT that fails may leave the transaction open, and after
// sql.Tx.Commit the connection would return to the pool in that state. Here a rollback follows in either case: it ends
// that transaction, or the empty one that CommitStatement begins.
//
// An error means that nothing was committed, unless it wraps store.ErrOutcomeUnknown.
func (w *writeTx) commitAndRelease() error {
	_, err := w.ExecContext(context.Background(), CommitStatement)
	if err == nil {
		return w.endEmptyTx()
	}
	wasStillOpen := w.Rollback() == nil
	if wasStillOpen {
		return fmt.Errorf("idempotency: commit: %w", recognize(err))
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// endEmptyTx ends the transaction that CommitStatement begins. An application's own transaction type may have hooks, so
// it must see a Commit.
func (w *writeTx) endEmptyTx() error {
	defer func() { _ = w.Rollback() }()
	if _, isPlain := w.transaction.(*sql.Tx); isPlain {
		return nil
	}
	if err := w.Commit(); err != nil {
		return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
	}
	return nil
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
