package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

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

func (sqliteBackend) isTimeout(err error) bool { return sqlite.IsLocked(err) }

// isSQLiteDuplicateColumn takes the place of ADD COLUMN IF NOT EXISTS, so that Up can complete a migration that was
// partly applied by hand. The transaction continues after this error. MySQL's message has no colon, and must not
// match: its statement adds several columns.
func isSQLiteDuplicateColumn(err error) bool {
	return strings.Contains(err.Error(), "duplicate column name: ")
}

// applyWithTimeout waits for the application's busy_timeout. It lowers that to the deadline, because a context does not
// interrupt the wait.
func (b sqliteBackend) applyWithTimeout(ctx context.Context, db *sql.DB, m migration) error {
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	if deadline, ok := ctx.Deadline(); ok {
		uncancelled := context.WithoutCancel(ctx)
		restore, err := sqlite.LowerBusyTimeout(uncancelled, conn, time.Until(deadline))
		if err != nil {
			return err
		}
		defer func() { _ = b.execScript(uncancelled, conn, restore) }()
	}
	return b.applyOnConn(ctx, conn, m, "ROLLBACK") // Some drivers leave the transaction open if a reader blocks its commit.
}

// applyIfPendingSQL keeps the script safe to rerun, although SQLite cannot add a column conditionally. A new inbox table has the
// ordering columns from the start, and the statements that add them to an existing one are comments.
func (b sqliteBackend) applyIfPendingSQL(m migration) string {
	const (
		primaryKey = "  PRIMARY KEY ("
		columns    = "  ordering_key TEXT,\n  ordering_position INTEGER,\n  held_until DATETIME,\n"
		alter      = "ALTER TABLE "
		advice     = "\n-- If the indexes below fail with \"no such column\", run these statements once without the leading dashes, and\n" +
			"-- then repeat the script. Alternatively, run \"idempotency migrate up --inbox\".\n"
	)
	switch m.version {
	case inboxVersion:
		m.up = strings.Replace(m.up, primaryKey, columns+primaryKey, 1)
	case orderingVersion:
		_, statements, _ := strings.Cut(m.up, "\n"+alter)
		return advice + strings.ReplaceAll(alter+statements, alter, "-- "+alter) + b.recordIfAppliedSQL(m.version)
	}
	return b.baseBackend.applyIfPendingSQL(m)
}

// recordIfAppliedSQL is conditional, because the sqlite3 shell continues after a failed statement.
func (b sqliteBackend) recordIfAppliedSQL(version int64) string {
	const format = "%s INTO %s (version_id, is_applied) SELECT %d, true WHERE %s;\n"
	return fmt.Sprintf(format, b.insertIgnore, b.quoteTable(b.versionTable), version, b.resultCondition(version))
}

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
