package store

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// Executor runs a statement and logs it, with its text and never its values.
type Executor struct {
	Conn   gorm.ConnPool
	Logger logger.Interface

	// Expected reports whether the caller recovers from an error, which is then not logged as one. It may be nil.
	Expected func(error) bool
}

// Exec returns how many rows a statement has changed.
func (e Executor) Exec(ctx context.Context, query string, args ...any) (int64, error) {
	_, rows, err := e.Result(ctx, query, args...)
	return rows, err
}

// Result is Exec for whoever needs more than that.
func (e Executor) Result(ctx context.Context, query string, args ...any) (result sql.Result, rows int64, err error) {
	began := time.Now()
	if result, err = e.Conn.ExecContext(ctx, query, args...); err == nil {
		rows, err = result.RowsAffected()
	}
	e.Trace(ctx, began, query, rows, err)
	return result, rows, err
}

// Query calls scan for each row. It never uses QueryRowContext: where preparing fails, GORM's statement cache returns a
// row whose Scan panics. Rows that end early are an error and not an empty answer.
func (e Executor) Query(ctx context.Context, scan func(*sql.Rows) error, query string, args ...any) error {
	began := time.Now()
	var count int64
	err := func() (err error) {
		rows, err := e.Conn.QueryContext(ctx, query, args...)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, rows.Close()) }()
		for rows.Next() {
			count++
			if err := scan(rows); err != nil {
				return err
			}
		}
		return rows.Err()
	}()
	e.Trace(ctx, began, query, count, err)
	return err
}

// Trace logs a statement.
func (e Executor) Trace(ctx context.Context, began time.Time, query string, rows int64, err error) {
	if e.Expected != nil && e.Expected(err) {
		err = nil
	}
	e.Logger.Trace(ctx, began, func() (string, int64) { return query, rows }, err)
}
