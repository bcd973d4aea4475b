package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

var errPartitionsUnsupported = store.Unsupported("partitioning requires PostgreSQL")

// baseBackend is the part of a backend that is identical for MySQL and SQLite. Concurrent runs need no advisory lock:
// every statement uses IF NOT EXISTS, and versions are unique in the version table.
type baseBackend struct {
	*target
	commonVersionQueries

	store      store.Store
	keyIndexes []store.Index

	// autoIncrement is the keyword for a column that the database numbers.
	autoIncrement string

	// insertIgnore is the verb of an INSERT that skips duplicates.
	insertIgnore string

	// unixTimestamp is an expression for the column tstamp in seconds since 1970.
	unixTimestamp string
}

// CreateTable implements dialect.Querier.
func (b baseBackend) CreateTable(name string) string {
	return `CREATE TABLE IF NOT EXISTS ` + name + ` (id INTEGER PRIMARY KEY ` + b.autoIncrement + `,
  version_id BIGINT NOT NULL UNIQUE, is_applied BOOLEAN NOT NULL, tstamp TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP)`
}

// InsertVersion implements dialect.Querier.
func (b baseBackend) InsertVersion(string) string { return b.insertVersionSQL("?, ?") }

// DeleteVersion implements dialect.Querier.
func (baseBackend) DeleteVersion(name string) string {
	return "DELETE FROM " + name + " WHERE version_id = ?"
}

// GetMigrationByVersion implements dialect.Querier. It selects seconds since 1970, which depend on neither the time zone
// nor the DSN's parseTime.
func (b baseBackend) GetMigrationByVersion(name string) string {
	return "SELECT " + b.unixTimestamp + ", is_applied FROM " + name + " WHERE version_id = ?"
}

func (b baseBackend) insertVersionSQL(values string) string {
	return fmt.Sprintf("%s INTO %s (version_id, is_applied) VALUES (%s)", b.insertIgnore, b.quoteTable(b.versionTable), values)
}

func (b baseBackend) recordVersionSQL(version int64) string {
	return b.insertVersionSQL(fmt.Sprintf("%d, true", version)) + ";\n"
}

func (b baseBackend) createVersionTableSQL() string {
	return b.CreateTable(b.quoteTable(b.versionTable)) + ";\n" + b.recordVersionSQL(0)
}

func (b baseBackend) script(inboxScript string) string {
	parts := []string{b.conflictGuard(), b.createVersionTableSQL()}
	for _, m := range b.migrations() {
		parts = append(parts, b.applyIfPendingSQL(m))
	}
	return strings.Join(parts, "") + inboxScript
}

func (b baseBackend) applyIfPendingSQL(m migration) string {
	return m.up + b.recordVersionSQL(m.version)
}

func (baseBackend) execScript(ctx context.Context, q store.Querier, script string) error {
	for statement := range strings.SplitSeq(strings.TrimSpace(script), ";\n") {
		if statement == "" {
			continue
		}
		if _, err := q.ExecContext(ctx, statement); err != nil && !isSQLiteDuplicateColumn(err) {
			return err
		}
	}
	return nil
}

// applyOnConn applies a migration, and runs cleanupSQL on the same connection if that fails.
func (b baseBackend) applyOnConn(ctx context.Context, conn *sql.Conn, m migration, cleanupSQL string) error {
	uncancelled := context.WithoutCancel(ctx) // Otherwise database/sql would roll back concurrently with the cleanup.
	tx, err := conn.BeginTx(uncancelled, nil)
	if err != nil {
		return err
	}
	err = b.commitMigration(ctx, tx, m)
	if err != nil {
		_, _ = conn.ExecContext(uncancelled, cleanupSQL) // It may fail if there is nothing to clean up.
	}
	return err
}

func (b baseBackend) quoteIdent(name string) string { return b.store.QuoteIdent(name) }

func (b baseBackend) inspect(ctx context.Context, db *sql.DB) error {
	err := b.readHasVersions(ctx, db)
	if b.store.IsMissingObject(err) {
		return nil // The version table has not been created yet.
	}
	return b.withPrivilegeHint(err)
}

func (b baseBackend) checkSchema(ctx context.Context, db *sql.DB) error {
	return b.store.CheckSchema(ctx, store.Executor{Conn: db, Logger: logger.Discard})
}

func (b baseBackend) warnings(ctx context.Context, db *sql.DB) ([]string, error) {
	statements, err := store.MissingIndexes(store.ReadCatalog(ctx, db), b.keyIndexes...)
	if err != nil {
		return nil, err
	}
	warnings := indexWarnings(statements)
	_, err = db.ExecContext(ctx, b.selectFailuresSQL(failuresColumns))
	if b.backend.isPermissionDenied(err) { // MySQL does not reveal whether the table exists.
		return append(warnings, fmt.Sprintf("table %s is missing, or this role cannot read it: %s, "+
			"and grant the privileges listed in docs/migrations.md#privileges", b.table.Failures(), store.MigrateHint)), nil
	}
	failuresWarnings, err := b.failuresWarnings(ctx, db)
	return append(warnings, failuresWarnings...), err
}

// buildIndexes has nothing to do, because only PostgreSQL has concurrent migrations.
func (baseBackend) buildIndexes(context.Context, *sql.DB, migration) error { return nil }

// Without a search path, a table's name has only one meaning.

func (baseBackend) resolveSchema(context.Context, *sql.DB) error    { return nil }
func (baseBackend) checkSearchPath(context.Context, *sql.DB) error  { return nil }
func (baseBackend) checkSharedInbox(context.Context, *sql.DB) error { return nil }
func (baseBackend) searchPathGuard() string                         { return "" }
func (baseBackend) protectionSQL() string                           { return "" }
func (baseBackend) newTablesProtection([]store.Table) string        { return "" }

// inboxPlacementWarning is empty, because all tables are on one server.
func (baseBackend) inboxPlacementWarning(context.Context, *sql.DB) (string, error) { return "", nil }

func (baseBackend) applyPartitions(text string) string { return text }
func (baseBackend) checkLayout() error                 { return nil }
func (baseBackend) isTriggerWarning(error) bool        { return false }
