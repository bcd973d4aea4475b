package postgres

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// After a switchover, the old primary may keep its connections and reject their writes. Drivers choose a server only when they
// connect, so such a connection has to leave its pool. The call that finds it still fails.

// discardIfReadOnly keeps the connection of a transaction from returning to pool if err shows that it is read-only. The library
// must have begun the transaction, because a caller's may be read-only on purpose.
func (s *Store) discardIfReadOnly(pool, tx gorm.ConnPool, err error) {
	if isReadOnly(err) && s.canReconnect(gormconn.Unwrap(pool)) {
		sqltx.DiscardOnEnd(gormconn.Unwrap(tx))
	}
}

// autocommit runs a write that needs no transaction, and discards its connection if that is read-only.
func (s *Store) autocommit(ctx context.Context, e store.Executor, query string, args ...any) (changed int64, err error) {
	if s.canReconnect(e.Conn) {
		e.Conn = discardingPool{DB: e.Conn.(*sql.DB)}
	}
	return e.Exec(ctx, query, args...)
}

// discardingPool reserves a connection for each write, because a *sql.DB does not reveal which one it has used.
type discardingPool struct{ *sql.DB }

// ExecContext implements gorm.ConnPool.
func (p discardingPool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	conn, err := p.Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	result, err := conn.ExecContext(ctx, query, args...)
	if errors.Is(err, driver.ErrBadConn) {
		// database/sql has closed conn. It would have tried another connection, had this one not been reserved.
		return p.DB.ExecContext(ctx, query, args...)
	}
	if isReadOnly(err) {
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	return result, err
}

// canReconnect reports whether conn is known to replace a discarded connection. A mock and an application's *sql.Conn cannot, and
// a custom pool may wrap either.
func (s *Store) canReconnect(conn gorm.ConnPool) bool {
	_, isPool := conn.(*sql.DB)
	return isPool && !s.IsMock()
}

func isReadOnly(err error) bool { return SQLState(err) == "25006" } // read_only_sql_transaction
