package sqlite

import (
	"context"
	"database/sql"
	"reflect"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// obstaclesQuery returns a row if a pool cannot use sqlbase.Shortcuts. Its argument is the key table's name. A view
// needs a trigger to be writable, and a trigger can only reach the tables of its own file.
func obstaclesQuery(table store.Table) string {
	catalog := sqlbase.QuoteTable(store.Table{Schema: table.Schema, Name: "sqlite_master"}, Dialect{}.QuoteIdent)
	return "SELECT 1 FROM pragma_read_uncommitted WHERE read_uncommitted" +
		" UNION ALL SELECT 1 FROM " + catalog + " WHERE type = 'trigger' AND instr(lower(sql), lower(?))"
}

// findShortcuts implements sqlbase.ShortcutCache.Find.
func (s *Store) findShortcuts(ctx context.Context, pool *sql.DB, e store.Executor) (*sqlbase.Shortcuts, error) {
	if !hasPlainDriver(pool) || hasSharedCache(pool) {
		return nil, nil
	}
	hasObstacle, err := sqlbase.HasRows(ctx, e, obstaclesQuery(s.table), s.table.Name)
	if err != nil || hasObstacle {
		return nil, err
	}
	table := s.keys.Name
	return sqlbase.PrepareShortcuts(ctx, pool,
		sqlbase.LookupStatement(table), InsertStatement(table, 1), sqlbase.RespondStatement(table))
}

// hasPlainDriver reports whether pool uses a known SQLite driver, with no wrapper such as a tracer.
func hasPlainDriver(pool *sql.DB) bool {
	driver := sqlbase.DriverOf(pool)
	return driver != nil && driverPackage.MatchString(driver.PkgPath())
}

// hasSharedCache reports whether pool was opened with cache=shared. Any connection of the process can then choose to read
// its uncommitted keys. No statement reveals that mode, and database/sql does not export the DSN.
func hasSharedCache(pool *sql.DB) bool {
	connector := sqlbase.ConnectorOf(pool)
	if connector.Kind() != reflect.Struct {
		return false
	}
	dsn := connector.FieldByName("dsn")
	return dsn.Kind() == reflect.String && strings.Contains(dsn.String(), "cache=shared")
}
