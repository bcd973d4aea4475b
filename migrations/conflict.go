package migrations

import (
	"context"
	"database/sql"
	"fmt"
)

// An application may already have a table with the key table's name. CREATE TABLE IF NOT EXISTS would accept that
// table, and rolling the migration back would drop it.

// checkNameConflict returns an error if the table exists and belongs to the application.
func (t *target) checkNameConflict(ctx context.Context, db *sql.DB) error {
	var conflict bool
	if err := db.QueryRowContext(ctx, t.conflictQuery()).Scan(&conflict); err != nil {
		return fmt.Errorf("read the columns of %s: %w", t.table, err)
	}
	if conflict {
		return schemaError(t.conflictMessage())
	}
	return nil
}

// withFailuresConflict explains the error of a migration if the application has its own table with the name of the
// failures table. The migration that creates that table fails in this case, whichever tool runs it.
func (t *target) withFailuresConflict(ctx context.Context, db *sql.DB, err error) error {
	failures := t.table.Failures()
	canSelect := func(columns string) bool {
		_, err := db.ExecContext(ctx, t.selectFailuresSQL(columns))
		return err == nil
	}
	// The table is checked again, because a lost connection or a cancellation also makes a query fail.
	conflict := canSelect("1") && !canSelect(failuresColumns) && canSelect("1")
	if !conflict {
		return err
	}
	message := fmt.Sprintf("the application already has a table %s: "+
		"rename it, or choose a different name for the idempotency keys table "+
		"with migrations.WithTable (--table) and Config.Table", failures)
	return fmt.Errorf("%w: %w", schemaError(message), err)
}

const failuresColumns = "source, event_id, times, first_at, last_at, reason"

// selectFailuresSQL returns a query without rows, which fails unless the failures table has the columns.
func (t *target) selectFailuresSQL(columns string) string {
	return "SELECT " + columns + " FROM " + t.quoteTable(t.table.Failures()) + " LIMIT 0"
}

// conflictGuard returns checkNameConflict as SQL, for migrations that another tool runs.
func (t *target) conflictGuard() string {
	return "-- Fails if the application has its own table with this name.\n" + t.backend.failIf(t.conflictQuery(), t.conflictMessage())
}

func (t *target) conflictQuery() string {
	return "SELECT COUNT(*) > 0 AND COUNT(CASE WHEN name IN ('source', 'event_id', 'payload_digest', 'claimed_at') THEN 1 END) < 4\n" +
		"  FROM (" + t.backend.columnsQuery(t.table) + ") AS existing"
}

// conflictMessage stays within the limits of [mysqlBackend.failIf].
func (t *target) conflictMessage() string {
	return fmt.Sprintf("the application already has a table %s: "+
		"choose another name with migrations.WithTable (--table) and Config.Table; delete old exported files", t.table)
}
