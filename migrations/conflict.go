package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// An application may already have a table with the name of one of the library's. CREATE TABLE IF NOT EXISTS would accept that
// table, and rolling the migration back would drop it.

// identity distinguishes one of the library's tables from an application's table with the same name.
type identity struct {
	table store.Table

	// columns are columns that every version of the table has.
	columns []string

	// remedy tells the user what to do about a conflict.
	remedy string
}

// conflictMessage stays within the limits of [mysqlBackend.failIf].
func (id identity) conflictMessage() string {
	return fmt.Sprintf("the application already has a table %s: %s", id.table, id.remedy)
}

func (t *target) keysIdentity() identity {
	return identity{
		table:   t.table,
		columns: []string{"source", "event_id", "payload_digest", "claimed_at"},
		remedy:  "choose another name with migrations.WithTable (--table) and Config.Table; delete old exported files",
	}
}

// checkNameConflict returns an error if the key table exists and belongs to the application.
func (t *target) checkNameConflict(ctx context.Context, db *sql.DB) error {
	return t.checkIdentity(ctx, db, t.keysIdentity())
}

// conflictGuard returns checkNameConflict as SQL, for migrations that another tool runs.
func (t *target) conflictGuard() string { return t.identityGuard(t.keysIdentity()) }

// checkIdentity returns an error if a table exists and belongs to the application.
func (t *target) checkIdentity(ctx context.Context, db *sql.DB, id identity) error {
	var conflict bool
	if err := db.QueryRowContext(ctx, t.conflictQuery(id)).Scan(&conflict); err != nil {
		return fmt.Errorf("read the columns of %s: %w", id.table, err)
	}
	if conflict {
		return schemaError(id.conflictMessage())
	}
	return nil
}

// identityGuard returns checkIdentity as SQL.
func (t *target) identityGuard(id identity) string {
	return "-- Fails if the application has its own table with this name.\n" + t.backend.failIf(t.conflictQuery(id), id.conflictMessage())
}

func (t *target) conflictQuery(id identity) string {
	return fmt.Sprintf("SELECT COUNT(*) > 0 AND COUNT(CASE WHEN name IN ('%s') THEN 1 END) < %d\n  FROM (%s) AS existing",
		strings.Join(id.columns, "', '"), len(id.columns), t.backend.catalog().ColumnsQuery(id.table))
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

var failuresColumns = strings.Join(store.FailuresIdentity, ", ")

// selectFailuresSQL returns a query without rows, which fails unless the failures table has the columns.
func (t *target) selectFailuresSQL(columns string) string {
	return "SELECT " + columns + " FROM " + t.quoteTable(t.table.Failures()) + " LIMIT 0"
}
