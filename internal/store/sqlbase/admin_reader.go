package sqlbase

import (
	"context"
	"database/sql"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Reader runs the administrative queries of one transaction.
type Reader struct {
	Admin

	ctx  context.Context
	conn gorm.ConnPool

	// rewrite returns the statement that is sent for a query.
	rewrite func(query string) string
}

// ReaderOn returns a reader whose queries run on conn. They bypass GORM's statement cache, because their many
// variants would fill it.
func (a Admin) ReaderOn(ctx context.Context, conn gorm.ConnPool) Reader {
	unchanged := func(query string) string { return query }
	return Reader{Admin: a, ctx: ctx, conn: gormconn.Unwrap(conn), rewrite: unchanged}
}

// Bounded returns a reader whose queries have the limits of AdminSyntax.Bounded.
func (r Reader) Bounded() Reader {
	r.rewrite = r.Syntax.Bounded
	return r
}

// Query is a statement with its arguments.
type Query struct {
	// Operation names the statement in errors.
	Operation string

	SQL  string
	Args []any
}

// Scan reads the only row of a query. If there is no row, it leaves dest unchanged.
func (r Reader) Scan(query Query, dest ...any) error {
	return r.forEachRow(query, func(rows *sql.Rows) error { return rows.Scan(dest...) })
}

func (r Reader) forEachRow(query Query, scan func(*sql.Rows) error) error {
	e := store.Executor{Conn: r.conn, Logger: logger.Discard}
	return r.Keys.WrapError(query.Operation, e.Query(r.ctx, scan, r.rewrite(query.SQL), query.Args...))
}

// collectRows returns what scan reads from each row of a query.
func collectRows[T any](r Reader, query Query, scan func(*sql.Rows) (T, error)) ([]T, error) {
	var values []T
	err := r.forEachRow(query, func(rows *sql.Rows) error {
		value, err := scan(rows)
		values = append(values, value)
		return err
	})
	if err != nil {
		return nil, err
	}
	return values, nil
}

func scanString(rows *sql.Rows) (text string, err error) {
	err = rows.Scan(&text)
	return text, err
}

// countUpTo counts the keys that match a condition, but stops at limit. hint is an optional index hint.
func (r Reader) countUpTo(hint string, where Condition, limit int) (count int, err error) {
	query := Query{
		Operation: "count keys",
		SQL:       "SELECT COUNT(*) FROM (SELECT 1 FROM " + r.Keys.Name + hint + " WHERE " + where.SQL + " LIMIT ?) AS counted",
		Args:      where.ArgsWith(limit),
	}
	err = r.Scan(query, &count)
	return count, err
}

// The directions in which an index is read.
const (
	ascending  = " ASC"
	descending = " DESC"
)

// timeAtOffset returns the value of an indexed time column after skipping offset keys, or "" if no more keys match the
// condition. It reads only the index.
func (r Reader) timeAtOffset(column, direction string, where Condition, offset int) (at storedTime, err error) {
	query := Query{
		Operation: "read the index on " + column,
		SQL: "SELECT " + selectTime(column) + " FROM " + r.Keys.Name + " WHERE " + where.SQL +
			" ORDER BY " + column + direction + " LIMIT 1 OFFSET ?",
		Args: where.ArgsWith(offset),
	}
	err = r.Scan(query, &at)
	return at, err
}
