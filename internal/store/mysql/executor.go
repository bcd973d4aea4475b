package mysql

import (
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// executor runs statements in the transaction if it is open, and otherwise on the pool.
func (t *tx) executor() store.Executor {
	conn := t.conn
	if conn == nil {
		conn = t.params.Conn
	}
	return store.Executor{Conn: gormconn.Unwrap(conn), Logger: t.params.Logger, Expected: isContention}
}
