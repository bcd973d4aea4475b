package mysql

import (
	"cmp"
	"context"
	"database/sql"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// MySQL caches the sizes in information_schema for a day, unless the session turns that off. MariaDB does not.
const (
	disableStatsCache = "SET @idempotency_expiry = 0 /*!80000 + @@information_schema_stats_expiry, information_schema_stats_expiry = 0*/"
	restoreStatsCache = "SET /*!80000 information_schema_stats_expiry = @idempotency_expiry,*/ @idempotency_expiry = NULL"
)

const storageQuery = `SELECT COALESCE(DATA_LENGTH, 0) DIV @@innodb_page_size, COALESCE(DATA_LENGTH, 0), COALESCE(INDEX_LENGTH, 0)
FROM information_schema.TABLES WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?`

// Stats implements store.Admin.
func (a admin) Stats(ctx context.Context, params store.StatsParams) (store.Stats, error) {
	size, err := a.Storage(ctx)
	if err != nil {
		return store.Stats{}, err
	}
	return a.StatsOf(ctx, size, params)
}

// Storage implements store.Admin. InnoDB updates the sizes whenever a tenth of the rows has changed, and has no
// per-table counters. The primary key is part of TableBytes, because it holds the rows.
func (a admin) Storage(ctx context.Context) (size store.Storage, err error) {
	err = store.RunAdminTx(ctx, a.DB, sql.LevelReadCommitted, func(tx gorm.ConnPool) error {
		size, err = a.readStorage(ctx, tx)
		return err
	})
	return size, err
}

// readStorage needs a transaction, because it changes a setting of the session.
func (a admin) readStorage(ctx context.Context, tx gorm.ConnPool) (store.Storage, error) {
	schema := sql.NullString{String: a.table.Schema, Valid: a.table.Schema != ""}
	query := sqlbase.Query{Operation: "read the table's size", SQL: storageQuery, Args: []any{schema, a.table.Name}}
	conn := gormconn.Unwrap(tx)

	// If restoring the setting fails, the session merely runs without the cache.
	if _, err := conn.ExecContext(ctx, disableStatsCache); err != nil {
		return store.Storage{}, wrapError(query.Operation, err)
	}
	var size store.Storage
	queryErr := a.ReaderOn(ctx, conn).Scan(query, &size.Pages, &size.TableBytes, &size.IndexBytes)
	_, restoreErr := conn.ExecContext(ctx, restoreStatsCache)
	return size, cmp.Or(queryErr, wrapError(query.Operation, restoreErr))
}
