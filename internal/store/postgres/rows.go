package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// forEachRow calls scan for each row of a query, without logging it. Queries of one row use it too, because GORM's
// statement cache returns a Row that panics if the statement could not be prepared.
func forEachRow(ctx context.Context, q store.Querier, scan func(*sql.Rows) error, query string, args ...any) (err error) {
	rows, err := q.QueryContext(ctx, query, args...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	for rows.Next() {
		if err := scan(rows); err != nil {
			return err
		}
	}
	return rows.Err()
}

// scanInto returns a scan function for a query of at most one row.
func scanInto(dest ...any) func(*sql.Rows) error {
	return func(rows *sql.Rows) error { return rows.Scan(dest...) }
}

// collectRows returns the result of scan for each row of a query.
func collectRows[T any](ctx context.Context, q store.Querier, scan func(*sql.Rows) (T, error), query string, args ...any) ([]T, error) {
	var values []T
	collect := func(rows *sql.Rows) error {
		value, err := scan(rows)
		if err != nil {
			return err
		}
		values = append(values, value)
		return nil
	}
	if err := forEachRow(ctx, q, collect, query, args...); err != nil {
		return nil, err
	}
	return values, nil
}
