package sqlbase

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ExecWithSetting runs exec between a change of a session setting and its reversal, all on one connection. change returns
// the statement that reverses it, or "" if it changed nothing.
//
// An application's own pool type may send each statement to a different connection, so its settings are not changed.
func ExecWithSetting(
	ctx context.Context,
	q store.Querier,
	change func(*sql.Conn) (restore string, err error),
	exec func(store.Querier) (sql.Result, error),
) (sql.Result, error) {
	if pool, isPool := q.(*sql.DB); isPool {
		reserved, err := pool.Conn(ctx)
		if err != nil {
			return nil, err
		}
		defer reserved.Close()
		q = reserved
	}
	conn, isConn := q.(*sql.Conn)
	if !isConn {
		return exec(q)
	}
	restore, err := change(conn)
	if err != nil {
		return nil, err
	}
	if restore != "" {
		// This fails only on a broken connection. Its error must not cause a write that succeeded to be repeated.
		defer func() { _, _ = conn.ExecContext(context.WithoutCancel(ctx), restore) }()
	}
	return exec(conn)
}

// FailuresComment returns a comment for a statement that belongs to a write of failures and does not name their table.
// Package gormtest and the readers of a trace recognize it by that name. table is a quoted name.
func FailuresComment(table string) string { return "/* " + table + " */ " }
