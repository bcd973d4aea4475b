package migrations

import (
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// sqliteBackend is the backend for SQLite.
type sqliteBackend struct{ baseBackend }

func newSQLiteBackend(t *target) (backend, error) {
	if t.partitions != 0 {
		return nil, errPartitionsUnsupported
	}
	if t.table.Schema != "" {
		return nil, store.Unsupported("a schema-qualified table name on SQLite; omit the schema")
	}
	base := baseBackend{
		target:        t,
		store:         sqlite.New(t.table),
		autoIncrement: "AUTOINCREMENT",
		insertIgnore:  "INSERT OR IGNORE",
		unixTimestamp: "0 + strftime('%s', tstamp)",
		keyIndexes:    sqlite.KeyIndexes(t.table),
	}
	return sqliteBackend{baseBackend: base}, nil
}

func (sqliteBackend) sourceDir() string    { return "sqlite" }
func (sqliteBackend) markerSuffix() string { return " on sqlite" }

// lockSQL deletes no rows. A transaction waits for other writers only if it begins with a write.
func (b sqliteBackend) lockSQL() string {
	return "DELETE FROM " + b.quoteTable(b.versionTable) + " WHERE version_id < 0;\n"
}

// isPermissionDenied is always false, because SQLite has no roles.
func (sqliteBackend) isPermissionDenied(error) bool { return false }

// isLockTimeout is always false, because no lock is limited to one table.
func (sqliteBackend) isLockTimeout(error) bool { return false }

func (sqliteBackend) dialectGuard() string {
	return "SELECT " + wrongDialectLiteral("SQLite") + ", sqlite_version();\n"
}

func (b sqliteBackend) catalog() store.Catalog { return sqlite.Catalog(b.table) }

// failIf does not use a temporary table: a transaction waits for other writers only if it begins with a write to the
// main database.
func (b sqliteBackend) failIf(query, message string) string {
	return "-- SQLite has no RAISE outside triggers, so the name of a constraint carries the message.\n" +
		"CREATE TABLE IF NOT EXISTS idempotency_migration_guard (failed INTEGER\n  CONSTRAINT " + b.quoteIdent(message) + " CHECK (NOT failed));\n" +
		"INSERT INTO idempotency_migration_guard " + query + ";\n" +
		"DROP TABLE idempotency_migration_guard;\n"
}
