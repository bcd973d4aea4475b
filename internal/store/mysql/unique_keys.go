package mysql

import (
	"context"
	"database/sql"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

var _ store.GapLocks = (*Store)(nil)

// UniqueKeys implements store.GapLocks. It asks the server once for each pool and table.
func (s *Store) UniqueKeys(ctx context.Context, e store.Executor, table string) (map[string][]string, error) {
	byTable, found := s.uniqueKeys.Load(e.Pool)
	if !found {
		byTable = new(sync.Map)
		s.uniqueKeys.Swap(e.Pool, byTable)
	}
	if keys, found := byTable.Load(table); found {
		return keys.(map[string][]string), nil
	}
	keys, err := readUniqueKeys(ctx, e, table)
	if len(keys) > 0 && err == nil {
		byTable.Store(table, keys)
	}
	return keys, err
}

// readUniqueKeys uses SHOW, which finds a table exactly as the application's statement does.
func readUniqueKeys(ctx context.Context, e store.Executor, table string) (map[string][]string, error) {
	rows, err := e.Conn.QueryContext(ctx, "SHOW KEYS FROM "+table+" WHERE Non_unique = 0")
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	fields, err := rows.Columns() // Each version of the server has other ones.
	if err != nil {
		return nil, err
	}
	var key string
	var column sql.NullString // It is NULL for an expression.
	targets := make([]any, len(fields))
	for i, field := range fields {
		switch field {
		case "Key_name":
			targets[i] = &key
		case "Column_name":
			targets[i] = &column
		default:
			targets[i] = new(any)
		}
	}
	keys := make(map[string][]string)
	for rows.Next() {
		if err := rows.Scan(targets...); err != nil {
			return nil, err
		}
		keys[key] = append(keys[key], column.String)
	}
	return keys, rows.Err()
}
