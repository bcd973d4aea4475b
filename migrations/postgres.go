package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// postgresBackend is the backend for PostgreSQL.
type postgresBackend struct {
	*target
	commonVersionQueries

	// existingPartitions is the number of partitions that inspect found. It is 0 for an ordinary table, and NULL if the
	// table does not exist.
	existingPartitions sql.NullInt64

	// conflictingNames lists the names that the migrations need and that inspect found on unrelated relations.
	conflictingNames string
}

func newPostgresBackend(t *target) (backend, error) { return &postgresBackend{target: t}, nil }

func (*postgresBackend) quoteIdent(name string) string { return store.QuoteName(name) }
func (*postgresBackend) sourceDir() string             { return "." }

// markerSuffix is empty. The oldest exported files state their partitions after the marker.
func (*postgresBackend) markerSuffix() string { return "" }

// lockSQL begins every transaction that changes the schema. A second process waits in the server until the first has
// committed, and then has nothing to do: every migration uses IF NOT EXISTS or an equivalent, and a version is inserted
// only if it is missing.
//
//   - A transaction-level lock, unlike goose's session locker, also works behind PgBouncer in transaction mode, where
//     the unlock may reach another server connection. goose's table locker needs a second connection, and the lease of
//     a killed process has to expire.
//   - READ COMMITTED is explicit, since a role's default may differ. A REPEATABLE READ transaction would keep its
//     snapshot from before the wait, and record the version twice.
//   - The lock number is the first 8 bytes of the SHA-256 of this package's import path. It is not goose's default
//     lock, which an application's own goose run may hold while it calls Up.
//   - By default the server notices a killed client only when it next writes to it, and holds the lock until then.
//     client_connection_check_interval makes it poll, in PostgreSQL 14 and later on Linux.
//
// A statement that cannot run in a transaction, such as CREATE INDEX CONCURRENTLY, must not use this lock, because a
// waiter's snapshot would stall it. See buildIndexes.
func (*postgresBackend) lockSQL() string {
	return `SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT pg_catalog.set_config(name, '1s', true) FROM pg_catalog.pg_settings
  WHERE name = 'client_connection_check_interval' AND pg_catalog.version() LIKE '%linux%';
SELECT pg_catalog.pg_advisory_xact_lock(8295383109394550928);
`
}

func (b *postgresBackend) script(inboxScript string) string {
	parts := []string{"BEGIN;\n", b.missingSchemaGuardSQL(), b.createVersionTableSQL(), b.adoptTableSQL(), stripAnnotations(b.conflictGuard())}
	for _, m := range b.migrations() {
		if m.version == 1 {
			m.up = b.hiddenKeysWarningSQL() + m.up
		}
		if m.concurrent {
			parts = append(parts, b.recordIfIndexedSQL(m.version))
		} else {
			parts = append(parts, b.applyIfPendingSQL(m))
		}
	}
	return strings.Join(parts, "") + inboxScript + b.sharedTableWarningSQL() + "COMMIT;\n"
}

// applyIfPendingSQL returns SQL that applies and records a migration unless it is already recorded. IF NOT EXISTS is not
// enough, because CREATE INDEX blocks deliveries even if the index exists.
func (b *postgresBackend) applyIfPendingSQL(m migration) string {
	return fmt.Sprintf("DO $version$ BEGIN IF NOT EXISTS (SELECT 1 FROM %s WHERE version_id = %d) THEN\n%s%sEND IF; END $version$;\n",
		b.versionTable.Quoted(), m.version, m.up, b.recordVersionSQL(m.version))
}

// recordIfIndexedSQL returns SQL that records a version if the table has its index on expires_at.
func (b *postgresBackend) recordIfIndexedSQL(version int64) string {
	return fmt.Sprintf(`DO $version$ BEGIN IF EXISTS (
  SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
  WHERE indrelid = pg_catalog.to_regclass(%s) AND attname = 'expires_at' AND indisvalid) THEN
%sEND IF; END $version$;
`, store.QuoteLiteral(b.table.Quoted()), b.recordVersionSQL(version))
}

// splitScript does not split. Without arguments the driver sends the whole script in one message, and the server runs it
// as one transaction.
func (*postgresBackend) splitScript(script string) []string { return []string{script} }

func (b *postgresBackend) checkSchema(ctx context.Context, db *sql.DB) error {
	return postgres.CheckSchema(ctx, db, b.table)
}

// isOptional is always false, because sweeps need the column that migration 2 adds.
func (*postgresBackend) isOptional(int64) bool { return false }

func (*postgresBackend) isTriggerWarning(err error) bool { return postgres.IsTriggerWarning(err) }

func (*postgresBackend) isPermissionDenied(err error) bool {
	return postgres.SQLState(err) == "42501" // insufficient_privilege
}

func (*postgresBackend) isLockTimeout(err error) bool {
	return postgres.SQLState(err) == "55P03" // lock_not_available
}

func (*postgresBackend) dialectGuard() string {
	return "SELECT " + wrongDialectLiteral("PostgreSQL") + "::text;\n"
}

func (b *postgresBackend) catalog() store.Catalog { return postgres.Catalog(b.table, b.indexPrefix) }

func (*postgresBackend) failIf(query, message string) string {
	return "-- +goose StatementBegin\n" +
		"DO $guard$ BEGIN IF (" + query + ") THEN\n" +
		"  RAISE EXCEPTION " + store.QuoteLiteral(message) + ";\n" +
		"END IF; END $guard$;\n" +
		"-- +goose StatementEnd\n"
}
