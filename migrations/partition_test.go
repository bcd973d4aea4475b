package migrations_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// The whole protocol works on a partitioned table, even with prepared statements, whose plans cover all partitions.
func TestConformanceOnPartitions(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	conformance.Run(t, conformance.Cell{
		Dialector: postgres.Open,
		Gorm:      gorm.Config{PrepareStmt: true},
		Setup: func(t *testing.T, dsn string) string {
			t.Helper()
			config, err := pgx.ParseConfig(dsn)
			noError(t, err)
			pool := openPool(t, config)
			rollBackAll(t, pool)
			noError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(4)))
			return dsn
		},
	})
}

// partitioningScripts returns the two scripts of docs/reference/partitioning.sql, which partition an existing table: the
// preparation, and the transaction that switches tables.
func partitioningScripts(t *testing.T) (prepareSQL, switchSQL string) {
	t.Helper()
	text, err := os.ReadFile("../docs/reference/partitioning.sql")
	noError(t, err)
	_, block, _ := strings.Cut(string(text), "-- 1. Beforehand")
	prepareSQL, switchSQL, found := strings.Cut(block, "-- 2. The switch")
	if !found {
		t.Fatal("docs/reference/partitioning.sql lacks one of its parts")
	}
	return "--" + prepareSQL, "BEGIN; --" + strings.ReplaceAll(switchSQL, "app_service", "CURRENT_USER") + "COMMIT"
}

// The converted table equals the one that Up would have created. It has the keys as of the switch, including the changes
// since they were copied: new keys, deleted keys, and one that was deleted and claimed again.
func TestPartitioningAnExistingTable(t *testing.T) {
	t.Parallel()
	prepareSQL, switchSQL := partitioningScripts(t)
	converted := openPool(t, withSetting(emptyDatabase(t), "search_path", "app"))
	reference := openPool(t, withSetting(emptyDatabase(t), "search_path", "app"))
	exec(t, converted, "CREATE SCHEMA app")
	exec(t, reference, "CREATE SCHEMA app")
	noError(t, migrations.Up(t.Context(), reference, migrations.WithPartitions(16)))
	noError(t, migrations.Up(t.Context(), converted))
	insert := func(from, to int, response string) {
		exec(t, converted, fmt.Sprintf(`INSERT INTO idempotency_keys
SELECT 's', i::text, sha256(i::text::bytea), 201, '{"A": ["b"]}', '%s', clock_timestamp(), clock_timestamp() FROM generate_series(%d, %d) i`,
			response, from, to))
	}
	const keys = `SELECT k::text FROM idempotency_keys k ORDER BY source, event_id`
	insert(1, 1000, "first")
	exec(t, converted, prepareSQL, `DELETE FROM idempotency_keys WHERE event_id IN ('7', '77')`)
	insert(77, 77, "second")
	insert(1001, 1100, "third")
	before := queryLines(t, converted, keys)
	exec(t, converted, switchSQL)
	assertEqual(t, "keys", queryLines(t, converted, keys), before)
	assertEqual(t, "partitions in use", queryLines(t, converted, "SELECT count(DISTINCT tableoid)::text FROM idempotency_keys"), "16")
	assertEqual(t, "schema", queryLines(t, converted, schemaQuery), queryLines(t, reference, schemaQuery))
	// Up accepts partitions of any name.
	exec(t, converted, "ALTER TABLE idempotency_keys_p3 RENAME TO third", "DROP TABLE idempotency_goose_version")
	noError(t, migrations.Up(t.Context(), converted, migrations.WithPartitions(16)))
}
