package store

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// Querier runs statements. *sql.DB, *sql.Conn, *sql.Tx and every gorm.ConnPool implement it.
type Querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// Executor runs the library's own statements. It logs their text, but never their arguments.
type Executor struct {
	Conn   gorm.ConnPool
	Logger logger.Interface

	// Pool is the pool that Conn belongs to, from which a store can tell the driver. It may be nil.
	Pool gorm.ConnPool

	// PrepareStmt reports that Conn is the transaction of a handle with GORM's setting of that name. The Executor bypasses it.
	PrepareStmt bool

	// Guard checks the statements that have arguments. It may be nil.
	Guard QueryGuard

	// Expected reports whether the caller recovers from an error, which is then not logged as one. It may be nil.
	Expected func(error) bool
}

// Exec runs a statement and returns the number of rows that it changed.
func (e Executor) Exec(ctx context.Context, query string, args ...any) (int64, error) {
	_, rows, err := e.Result(ctx, query, args...)
	return rows, err
}

// Result is like Exec, and also returns the driver's result.
func (e Executor) Result(ctx context.Context, query string, args ...any) (result sql.Result, rows int64, err error) {
	began := time.Now()
	err = e.guard(ctx, query, args, func(conn gorm.ConnPool) (err error) {
		result, err = conn.ExecContext(ctx, query, args...)
		return err
	})
	if err == nil {
		rows, err = result.RowsAffected()
	}
	e.Trace(ctx, began, query, rows, err)
	return result, rows, err
}

// Query runs a query and calls scan for each row. A result set that is cut short is an error.
//
// There is no QueryRow: if preparing fails, GORM's statement cache returns a row whose Scan panics.
func (e Executor) Query(ctx context.Context, scan func(*sql.Rows) error, query string, args ...any) error {
	began := time.Now()
	var count int64
	err := e.guard(ctx, query, args, func(conn gorm.ConnPool) (err error) {
		count, err = ScanRows(ctx, conn, scan, query, args...)
		return err
	})
	e.Trace(ctx, began, query, count, err)
	return err
}

// guard calls send with the connection on which the statement must run.
func (e Executor) guard(ctx context.Context, query string, args []any, send func(gorm.ConnPool) error) error {
	if e.Guard == nil || len(args) == 0 {
		return send(e.Conn)
	}
	target, err := e.Guard.GuardQuery(ctx, e.Pool, e.Conn, query)
	if err != nil {
		return err
	}
	return target.Finish(send(target.Conn))
}

// ScanRows is [Executor.Query] without logging. It returns the number of rows.
func ScanRows(ctx context.Context, q Querier, scan func(*sql.Rows) error, query string, args ...any) (count int64, err error) {
	rows, err := q.QueryContext(ctx, query, args...)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	for rows.Next() {
		count++
		if err := scan(rows); err != nil {
			return count, err
		}
	}
	return count, rows.Err()
}

// AppendTo returns a scan function that collects the values of a query with one column.
func AppendTo(values *[]string) func(*sql.Rows) error {
	return func(rows *sql.Rows) error {
		var value string
		err := rows.Scan(&value)
		*values = append(*values, value)
		return err
	}
}

// Trace logs a statement.
func (e Executor) Trace(ctx context.Context, began time.Time, query string, rows int64, err error) {
	if e.Expected != nil && e.Expected(err) {
		err = nil
	}
	e.Logger.Trace(ctx, began, func() (string, int64) { return query, rows }, err)
}
