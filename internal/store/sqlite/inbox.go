package sqlite

import (
	"context"
	"database/sql"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// inbox implements store.Inbox.
type inbox struct{ sqlbase.Inbox }

// SQLite's clock counts milliseconds. Times are compared as text, so they are padded to sqlbase.TimeLayout.
const (
	startOfMillisecond  = "strftime('%Y-%m-%d %H:%M:%f000', 'now')"
	endOfMillisecond    = "strftime('%Y-%m-%d %H:%M:%f999', 'now')"
	microsecondsFromNow = "strftime('%Y-%m-%d %H:%M:%f000', 'now', (? / 1e6) || ' seconds')"
)

// Inbox implements store.Store.
func (s *Store) Inbox() store.Inbox {
	name := s.table.Inbox().Quoted()
	return inbox{Inbox: sqlbase.Inbox{
		Table:           s.table.Inbox(),
		Name:            name,
		RunInTx:         s.runUninterrupted,
		Now:             startOfMillisecond,
		EndOfTick:       endOfMillisecond,
		FromNow:         microsecondsFromNow,
		NextSource:      nextSourceQuery(name),
		Compare:         sqlbase.CompareRowValues,
		Bounded:         adminSyntax{}.Bounded,
		IsMissingTable:  func(err error) bool { return containsText(err, "no such table") },
		RunAtEquals:     "julianday(run_at) = julianday(?)", // An operator may have written it in another format.
		Concat:          func(a, b string) string { return a + " || " + b },
		DeleteByKey:     "DELETE FROM " + name,
		Inline:          func(e store.Executor) store.Executor { return e },
		Recognize:       recognize,
		IsMissingObject: isMissingObject,
		IsConflict:      func(error) bool { return false }, // There is one writer at a time.
	}}
}

// nextSourceQuery has a part for each of the two partial indexes that begin with the source.
func nextSourceQuery(table string) string {
	next := "SELECT MIN(source) AS next FROM " + table + " WHERE source > ?1 AND run_at IS "
	return "SELECT MIN(next) FROM (" + next + "NULL UNION ALL " + next + "NOT NULL)"
}

// AddMessageStatement returns the upsert of a message into a quoted table. Its arguments are those of
// sqlbase.AddMessageArgs. Some drivers send an empty blob as NULL.
func AddMessageStatement(table string, message store.NewMessage) string {
	orderValues := ", NULL, NULL"
	var setOrder string
	if message.OrderingKey != "" {
		orderValues = ", ?, " + nextPosition(table)
		setOrder = " ordering_key = excluded.ordering_key, ordering_position = excluded.ordering_position,"
	}
	return "INSERT INTO " + table + store.MessageColumns + `
VALUES (?, ?, ?, ` + startOfMillisecond + `, FALSE, 0, 0, ` + startOfMillisecond + `,
  ` + microsecondsFromNow + `, '', COALESCE(?, X''), COALESCE(?, X'')` + orderValues + `)
ON CONFLICT (event_id, source, body_hash) DO UPDATE
SET run_at = excluded.run_at, attempts = 0, pauses = 0, safe_until = excluded.safe_until, header = excluded.header,` + setOrder + `
  failed_at = NULL, last_error = '' WHERE run_at IS NULL`
}

// nextPosition returns an expression for the position of a new message, which reuses the arguments of AddMessageStatement. It is
// a part of the INSERT, because a transaction that has read can no longer wait for the write lock. With that lock it sees every
// row, and needs no clock. The plus signs select the primary key.
func nextPosition(table string) string {
	return `COALESCE(
  (SELECT MIN(ordering_position) FROM ` + table + ` WHERE event_id = ?1 AND +source = ?2 AND +ordering_key = ?7),
  (SELECT MAX(ordering_position) FROM ` + table + ` WHERE ordering_key = ?7 AND source = ?2 AND ordering_position IS NOT NULL) + 1,
  1)`
}

// Add implements store.Inbox.
func (i inbox) Add(ctx context.Context, e store.Executor, message store.NewMessage) error {
	_, err := i.Write(ctx, e, AddMessageStatement(i.Name, message), sqlbase.AddMessageArgs(message)...)
	return i.WrapError("add the message", err)
}

// AddJoined implements store.Inbox.
func (i inbox) AddJoined(ctx context.Context, e store.Executor, message store.NewMessage) error {
	_, err := e.Exec(ctx, AddMessageStatement(i.Name, message), sqlbase.AddMessageArgs(message)...)
	return i.WrapError("add the message", err)
}

// AddDeadLetter implements store.Inbox.
func (i inbox) AddDeadLetter(ctx context.Context, e store.Executor, message store.NewMessage, lastError string) error {
	insert := "INSERT INTO " + i.Name + `
  (event_id, source, body_hash, running, attempts, pauses, received_at, failed_at, safe_until, header, body, last_error)
VALUES (?, ?, ?, FALSE, 0, 0, ` + i.Now + `, ` + i.Now + `, ` + i.FromNow + `, COALESCE(?, X''), COALESCE(?, X''), ?)
ON CONFLICT (event_id, source, body_hash) DO NOTHING`
	_, err := i.Write(ctx, e, insert, append(sqlbase.AddMessageArgs(message), lastError)...)
	return i.WrapError("add a dead letter", err)
}

// runUninterrupted is RunInTx, except that ctx interrupts no statement. A driver may discard a connection that it has
// interrupted, so that stopping a worker would destroy an in-memory database.
func (s *Store) runUninterrupted(ctx context.Context, pool gorm.ConnPool, access store.Access, fn func(gorm.ConnPool) error) error {
	if db, isPool := pool.(*sql.DB); isPool && access == store.ReadOnly {
		conn, err := db.Conn(ctx) // RunInTx would leave this wait to the statement.
		if err != nil {
			return err
		}
		defer conn.Close()
		pool = conn
	}
	return s.RunInTx(ctx, pool, access, func(tx gorm.ConnPool) error { return fn(uninterruptedConn{statementRunner: tx}) })
}

type uninterruptedConn struct{ statementRunner }

func (c uninterruptedConn) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	return c.statementRunner.ExecContext(context.WithoutCancel(ctx), query, args...)
}

func (c uninterruptedConn) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return c.statementRunner.QueryContext(context.WithoutCancel(ctx), query, args...)
}
