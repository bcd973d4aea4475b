package mysql

import (
	"context"
	"database/sql"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

var _ store.GapLocks = (*Store)(nil)

// PrimaryKey implements store.GapLocks. It asks the server once for each pool and table.
func (s *Store) PrimaryKey(ctx context.Context, e store.Executor, table string) ([]string, error) {
	byTable, found := s.primaryKeys.Load(e.Pool)
	if !found {
		byTable = new(sync.Map)
		s.primaryKeys.Swap(e.Pool, byTable)
	}
	if columns, found := byTable.Load(table); found {
		return columns.([]string), nil
	}
	columns, err := readPrimaryKey(ctx, e, table)
	if len(columns) > 0 && err == nil {
		byTable.Store(table, columns)
	}
	return columns, err
}

// readPrimaryKey uses SHOW, which finds a table exactly as the application's statement does.
func readPrimaryKey(ctx context.Context, e store.Executor, table string) (columns []string, err error) {
	rows, err := e.Conn.QueryContext(ctx, "SHOW KEYS FROM "+table+" WHERE Key_name = 'PRIMARY'")
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	fields, err := rows.Columns() // Each version of the server has other ones.
	if err != nil {
		return nil, err
	}
	var column string
	targets := make([]any, len(fields))
	for i, field := range fields {
		targets[i] = new(sql.RawBytes)
		if field == "Column_name" {
			targets[i] = &column
		}
	}
	for rows.Next() {
		if err := rows.Scan(targets...); err != nil {
			return nil, err
		}
		columns = append(columns, column)
	}
	return columns, rows.Err()
}
