package mysql

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// currentConn returns the transaction if it is open, and otherwise the pool.
func (t *tx) currentConn() gorm.ConnPool {
	if t.conn == nil {
		return gormconn.Unwrap(t.params.Conn)
	}
	return gormconn.Unwrap(t.conn)
}

// executor runs statements on currentConn. It must not be given a response: see parameterExecutor.
func (t *tx) executor() store.Executor { return t.executorOn(t.currentConn()) }

// executorOn is executor for another connection to the same database.
func (t *tx) executorOn(conn gorm.ConnPool) store.Executor {
	if hasPlainDriver(t.params.Pool) {
		conn = inliningConn{ConnPool: conn}
	}
	return store.Executor{Conn: conn, Logger: t.params.Logger, Expected: isContention}
}

// parameterExecutor is like executor, but never writes arguments into the text of a statement, where a proxy or a log
// could record them.
func (t *tx) parameterExecutor() store.Executor {
	return store.Executor{Conn: t.currentConn(), Logger: t.params.Logger, Expected: isContention}
}
