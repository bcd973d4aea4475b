package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/pressly/goose/v3/database/dialect"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// backend implements the parts of the migrations that differ between databases, for one target.
type backend interface { //nolint:interfacebloat // It lists everything that a database has to implement.
	// Querier supplies the statements that goose runs on the version table. The table's name is already quoted.
	dialect.Querier

	guardWriter

	// catalog returns the checks of the failures table and the inbox table.
	catalog() store.Catalog

	// quoteIdent quotes an identifier.
	quoteIdent(name string) string

	// sourceDir returns the directory in [FS] that has the database's files.
	sourceDir() string

	// markerSuffix returns the text that identifies the database after the marker of an exported file.
	markerSuffix() string

	// applyPartitions rewrites the text of a migration for the target's partitions, if it has any.
	applyPartitions(text string) string

	// lockSQL returns the statements that begin each migration to serialize concurrent runs, or "" if none are needed.
	lockSQL() string

	// createVersionTableSQL returns statements that create the version table, with the version 0 that goose expects.
	createVersionTableSQL() string

	// recordVersionSQL returns a statement that records a version as applied, unless it is recorded.
	recordVersionSQL(version int64) string

	// resultCondition returns a SQL condition that is true if running a migration would add nothing.
	resultCondition(version int64) string

	// script returns the result of [SQL], which includes inboxScript.
	script(inboxScript string) string

	// applyIfPendingSQL returns SQL that applies and records a migration, and is harmless if that is already applied.
	applyIfPendingSQL(m migration) string

	// execScript runs the statements of a script.
	execScript(ctx context.Context, q store.Querier, script string) error

	// applyWithTimeout applies and records a migration. It gives up on a table that stays in use, even if ctx has no deadline.
	// The application may continue after a failure, so its connection must be as it was, or closed.
	applyWithTimeout(ctx context.Context, db *sql.DB, m migration) error

	// resolveSchema qualifies the target's tables with their schema, if the database has a search path.
	resolveSchema(ctx context.Context, db *sql.DB) error

	// checkSearchPath returns an error that wraps store.ErrSchema if the search path may select the wrong table.
	checkSearchPath(ctx context.Context, db *sql.DB) error

	// checkSharedInbox returns an error that wraps store.ErrSchema if a tenant would use the inbox of a later schema.
	checkSharedInbox(ctx context.Context, db *sql.DB) error

	// protectionSQL returns the statements that follow the creation of any table, or "". They only read if there is nothing to do.
	protectionSQL() string

	// newTablesProtection is protectionSQL for the file of [ExportNew], which has just created the tables.
	newTablesProtection(tables []store.Table) string

	// inspect reads what already exists in the database, and sets the target's hasVersions.
	inspect(ctx context.Context, db *sql.DB) error

	// checkLayout returns an error if inspect found objects that differ from those the migrations create. The
	// migrations use IF NOT EXISTS, so they would silently accept them.
	checkLayout() error

	// checkSchema returns an error that wraps store.ErrSchema if the table is missing or unusable.
	checkSchema(ctx context.Context, db *sql.DB) error

	// warnings returns the result of [Warnings] for a usable table.
	warnings(ctx context.Context, db *sql.DB) ([]string, error)

	// inboxPlacementWarning returns a warning if the inbox table and the key table may not commit together, or "".
	inboxPlacementWarning(ctx context.Context, db *sql.DB) (string, error)

	// buildIndexes does the work of a concurrent migration. It only reads if the indexes exist.
	buildIndexes(ctx context.Context, db *sql.DB, m migration) error

	// isTriggerWarning reports whether an error of checkSchema is only about triggers, which may be harmless.
	isTriggerWarning(err error) bool

	// isPermissionDenied reports whether a statement failed because the role lacks a privilege.
	isPermissionDenied(err error) bool

	// isTimeout reports whether the database ended a statement because it waited or ran for too long.
	isTimeout(err error) bool
}

// guardWriter writes the SQL that checks a schema before a migration. Names are literals and not parameters, because
// the SQL also goes into exported files.
type guardWriter interface {
	// failIf returns statements that fail with the message if the query returns true.
	failIf(query, message string) string

	// dialectGuard returns a statement that fails on every other database. Its text explains why, since goose prints it.
	dialectGuard() string

	// existingTablesGuard returns the text that makes the file of [ExportNew] fail, without changing anything, if one of
	// the tables exists.
	existingTablesGuard(tables []store.Table) string

	// searchPathGuard returns statements that fail if the search path may select the wrong table, or "" if it cannot.
	searchPathGuard() string
}

// defaultDialect applies without [WithDialect].
const defaultDialect = "postgres"

// backends maps the name of a GORM dialect to the constructor of its backend. A constructor returns an error if the
// target needs a feature that the database lacks.
var backends = map[string]func(*target) (backend, error){
	"postgres": newPostgresBackend,
	"mysql":    newMySQLBackend,
	"sqlite":   newSQLiteBackend,
}

// detectDialect queries the database and returns its key in backends. The driver's type is unreliable, since tracers
// wrap it.
func detectDialect(ctx context.Context, db *sql.DB) (string, error) {
	var version string
	err := db.QueryRowContext(ctx, "SELECT version()").Scan(&version)
	switch {
	case err != nil && strings.Contains(err.Error(), "no such function"):
		return "sqlite", nil
	case err != nil:
		return "", fmt.Errorf("query the database version: %w", err)
	case strings.IndexAny(version, "0123456789") == 0:
		return "mysql", nil
	default:
		return "postgres", nil
	}
}
