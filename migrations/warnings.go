package migrations

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// Warnings runs [Validate], and then lists the missing parts of the schema that deliveries can do without: indexes and,
// on PostgreSQL, the failures table. Each warning says what to run. There are none if the schema is complete.
func Warnings(ctx context.Context, db *sql.DB, opts ...Option) (warnings []string, err error) {
	defer explain(&err, "validate")
	t, err := validTarget(ctx, db, gather(opts))
	if err != nil {
		return nil, err
	}
	return t.on.warnings(ctx, db)
}

const indexWarning = "an index is missing or invalid: run "

func (t onPostgres) warnings(ctx context.Context, db *sql.DB) ([]string, error) {
	statements, err := postgres.MissingIndexes(ctx, db, t.table, t.indexes)
	if err != nil {
		return nil, err
	}
	var warnings []string
	for _, statement := range statements {
		warnings = append(warnings, indexWarning+statement)
	}

	failures := t.table.Failures()
	var exists bool
	var indexed bool
	err = db.QueryRowContext(ctx, `SELECT pg_catalog.to_regclass($1::text) IS NOT NULL, EXISTS (
  SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
  WHERE indrelid = pg_catalog.to_regclass($1::text) AND attname = 'last_at' AND indisvalid)`, failures.Quoted()).Scan(&exists, &indexed)
	switch {
	case err != nil:
		return nil, fmt.Errorf("look for the table %s: %w", failures, err)
	case !exists:
		warnings = append(warnings, fmt.Sprintf("the table %s is missing, so failed events are not recorded: %s; "+
			`if they are already applied, copy its definition from "idempotency migrate sql"`, failures, store.MigrateHint))
	case !indexed:
		warnings = append(warnings, indexWarning+t.createIndex("failed_at", failures, "last_at"))
	}
	return warnings, nil
}

func (t onOther) warnings(ctx context.Context, db *sql.DB) ([]string, error) {
	var warnings []string
	for _, column := range []string{"claimed_at", "expires_at"} {
		var indexed bool
		err := db.QueryRowContext(ctx, "SELECT COUNT(*) > 0 FROM ("+t.indexedColumns+") AS existing WHERE name = ?", column).Scan(&indexed)
		if err != nil {
			return nil, fmt.Errorf("read the indexes of %s: %w", t.table, err)
		}
		if !indexed {
			warnings = append(warnings, indexWarning+t.createIndex(column, t.table, column))
		}
	}
	return warnings, nil
}

func (t *target) createIndex(suffix string, table store.Table, column string) string {
	return fmt.Sprintf("CREATE INDEX %s ON %s (%s)", t.on.QuoteIdent(t.indexes+"_"+suffix), t.quoted(table), column)
}
