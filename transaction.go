package idempotency

import (
	"context"
	"database/sql"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// txRunner returns the runner for the library's own statements on db, other than those of a delivery. It uses the
// transaction of the handle or of the calling handler, or else a new one.
//
// Even a single statement needs a transaction. A driver may send it in two steps, and behind a pooler only a
// transaction keeps them on one connection; otherwise the second step can reach a connection that has another client's
// statement, and an existing key is not found. And database/sql retries a statement outside a transaction if the
// connection broke: a second Forget would not find the key that the first has deleted.
func txRunner(db *gorm.DB, keys store.Store) store.TxRunner {
	return func(ctx context.Context, access store.Access, fn func(store.Executor) error) error {
		run := func(conn gorm.ConnPool) error { return fn(store.Executor{Conn: conn, Logger: db.Logger}) }
		conn := gormconn.ConnOf(db)
		if gormconn.InTransaction(conn) {
			return run(conn)
		}
		if err := gormconn.CheckComparable(conn); err != nil {
			return err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		scope := txscope.FromContext(ctx)
		if scope != nil && scope.Database() == gormconn.PoolOf(db) {
			return inSubtransaction(ctx, scope.Subtx.DB(), access, run)
		}
		if err := txscope.ReserveConn(conn); err != nil {
			return err
		}
		defer txscope.ReleaseConn(conn)
		return keys.RunInTx(ctx, conn, access, run)
	}
}

// inSubtransaction calls run in a transaction nested in a handler's.
func inSubtransaction(ctx context.Context, handler *sql.DB, access store.Access, run func(gorm.ConnPool) error) error {
	readOnly := access == store.ReadOnly
	tx, err := gormconn.BeginTx(ctx, handler, &sql.TxOptions{ReadOnly: readOnly})
	if err != nil {
		return err
	}
	defer func() { _ = gormconn.Rollback(tx) }()
	if err := run(tx); err != nil {
		return err
	}
	if readOnly {
		return nil
	}
	return gormconn.Commit(tx)
}
