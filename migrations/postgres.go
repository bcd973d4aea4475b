package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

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

// markerSuffix is empty, because a marker without a suffix identifies an exported file as one for PostgreSQL.
func (*postgresBackend) markerSuffix() string { return "" }

// lockSQL begins every transaction that changes the schema. A second process waits in the server until the first has
// committed, and then has nothing to do: it finds the migration's result, and inserts only a missing version.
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
	parts := []string{"BEGIN;\n", b.lockSQL(), stripAnnotations(b.searchPathGuard()), b.createVersionTableSQL(), stripAnnotations(b.conflictGuard())}
	for _, m := range b.migrations() {
		parts = append(parts, b.applyIfPendingSQL(m))
	}
	return strings.Join(parts, "") + inboxScript + stripAnnotations(b.protectionSQL()) + "COMMIT;\n"
}

// protectionSQL implements backend. It is migration 4, which covers the tables that exist at the time.
func (b *postgresBackend) protectionSQL() string {
	file, err := FS.ReadFile("00004_protect_idempotency_keys.sql")
	if err != nil {
		panic(err) // The file is embedded.
	}
	up, _ := sections(b.render(string(file)))
	return b.tenantMarkSQL() + strings.TrimSpace(up) + "\n"
}

// applyIfPendingSQL is commitMigration as SQL. It cannot run a concurrent migration, and records one if its result exists.
func (b *postgresBackend) applyIfPendingSQL(m migration) string {
	const format = "DO $version$ BEGIN IF %s THEN\n%sEND IF; END $version$;\n"
	resultExists := b.resultCondition(m.version)
	if m.isOptional() {
		return fmt.Sprintf(format, resultExists, b.recordVersionSQL(m.version))
	}
	if next := m.version + 1; b.isConcurrent(next) { // In a script, only m can give a small table those indexes.
		resultExists = allOf(resultExists, b.resultCondition(next))
	}
	isPending := "NOT " + b.recordedCondition(m.version)
	return fmt.Sprintf(format, isPending, "IF NOT ("+resultExists+") THEN\n"+m.up+"END IF;\n"+b.recordVersionSQL(m.version))
}

// execScript does not split the script. Without arguments the driver sends it in one message, and the server runs it as
// one transaction.
func (*postgresBackend) execScript(ctx context.Context, q store.Querier, script string) error {
	_, err := q.ExecContext(ctx, script)
	return err
}

// applyWithTimeout keeps the waits of concurrent runs from adding up under the migration lock. The first run for a table
// waits as its file specifies. The others wait for that run, and then try for the rest of their time.
func (b *postgresBackend) applyWithTimeout(ctx context.Context, db *sql.DB, m migration) error {
	const (
		lockNumber      = "pg_catalog.hashtextextended($1::text, 8295383109394550928)"
		firstRunQuery   = "SELECT pg_catalog.pg_try_advisory_xact_lock(" + lockNumber + ")"
		waitForFirstRun = "SELECT pg_catalog.pg_advisory_xact_lock(" + lockNumber + ")"
		laterRunTimeout = 20 * time.Second // The file for ordering keys retries for 15 seconds.
	)
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	var isFirst bool
	if err := tx.QueryRowContext(ctx, firstRunQuery, b.versionTable.Quoted()).Scan(&isFirst); err != nil {
		return err
	}
	if isFirst {
		return b.commitMigration(ctx, tx, m)
	}

	limited, cancel := context.WithTimeout(ctx, laterRunTimeout)
	defer cancel()
	_, err = tx.ExecContext(limited, waitForFirstRun, b.versionTable.Quoted())
	if err == nil {
		err = b.commitMigration(limited, tx, m)
	}
	if err != nil && limited.Err() != nil {
		return fmt.Errorf("gave up after waiting behind another process's attempt: %w", limited.Err())
	}
	return err
}

func (b *postgresBackend) checkSchema(ctx context.Context, db *sql.DB) error {
	return postgres.CheckSchema(ctx, db, b.table)
}

func (*postgresBackend) isTriggerWarning(err error) bool { return postgres.IsTriggerWarning(err) }

func (*postgresBackend) isPermissionDenied(err error) bool {
	return postgres.SQLState(err) == "42501" // insufficient_privilege
}

func (*postgresBackend) isTimeout(err error) bool {
	state := postgres.SQLState(err)
	return state == "55P03" || state == "57014" || state == "25P04" // lock_timeout, statement_timeout, transaction_timeout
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
