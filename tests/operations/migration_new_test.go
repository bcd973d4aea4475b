package operations

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// emptyInstallation returns a database without any table.
func emptyInstallation(t *testing.T) installation {
	t.Helper()
	i := newInstallation(t)
	for _, table := range []string{"idempotency_keys", "idempotency_keys_failures", migrations.DefaultVersionTable} {
		i.exec("DROP TABLE " + table)
	}
	return i
}

// exportNew exports the single file to a new directory.
func (i installation) exportNew(opts ...migrations.Option) *goose.Provider {
	i.t.Helper()
	dir := i.t.TempDir()
	requireExport(i.t, 1, migrations.ExportNew, dir, append(slices.Clone(opts), migrations.WithDialect(i.db.Name()))...)
	return i.gooseProvider(dir)
}

type exportFunc func(dir string, opts ...migrations.Option) ([]string, error)

func requireExport(t *testing.T, wantFiles int, export exportFunc, dir string, opts ...migrations.Option) []string {
	t.Helper()
	written, err := export(dir, opts...)
	if err != nil || len(written) != wantFiles {
		t.Fatalf("got the files %q and error %v, want %d files", written, err, wantFiles)
	}
	return written
}

const postgresDefinitions = `
SELECT concat_ws(' ', c.oid::regclass, relkind, relpersistence, reloptions, pg_get_expr(relpartbound, c.oid),
  pg_get_partkeydef(c.oid), pg_get_indexdef(c.oid),
  ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = c.oid ORDER BY 1),
  ARRAY(SELECT concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull, attcollation, pg_get_expr(adbin, adrelid))
    FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum))
FROM pg_class c WHERE relnamespace::regnamespace::text IN ('public', 'app')`

// schema returns the definition of each table and index, except goose's own.
func (i installation) schema() string {
	i.t.Helper()
	var definitions []string
	switch i.db.Name() {
	case "postgres":
		fixture.RequireNoError(i.t, i.db.Raw(postgresDefinitions).Scan(&definitions).Error)
	case "sqlite":
		fixture.RequireNoError(i.t, i.db.Raw("SELECT sql FROM sqlite_master WHERE name NOT LIKE 'sqlite%'").Scan(&definitions).Error)
	case "mysql":
		var tables []string
		fixture.RequireNoError(i.t, i.db.Raw("SHOW TABLES").Scan(&tables).Error)
		definitions = make([]string, len(tables))
		for n, table := range tables {
			fixture.RequireNoError(i.t, i.pool.QueryRow("SHOW CREATE TABLE "+table).Scan(&table, &definitions[n]))
		}
	}
	var lines []string
	for _, definition := range definitions {
		if !strings.Contains(definition, "goose") {
			lines = append(lines, strings.Join(strings.Fields(definition), " "))
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

func (i installation) assertSchema(want string) {
	i.t.Helper()
	if got := i.schema(); got != want {
		i.t.Errorf("got the schema\n%s\nwant\n%s", got, want)
	}
}

// assertSingleFileEqualsHistory also checks that the file rolls back.
func assertSingleFileEqualsHistory(i installation, opts ...migrations.Option) {
	t := i.t
	t.Helper()
	provider := i.exportNew(opts...)
	_, err := provider.Up(t.Context())
	fixture.RequireNoError(t, err)
	fromSingleFile := i.schema()
	if !strings.Contains(fromSingleFile, "_expires_at") {
		t.Fatalf("the schema has no index on expires_at:\n%s", fromSingleFile)
	}
	_, err = provider.Down(t.Context())
	fixture.RequireNoError(t, err)
	i.assertSchema("")

	fixture.RequireNoError(t, migrations.Up(t.Context(), i.pool, opts...))
	i.assertSchema(fromSingleFile)
}

// longestTableName has the 48 bytes that the migrations allow.
var longestTableName = "Keys" + strings.Repeat("x", 44)

func TestSingleMigrationEqualsTheFullHistory(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		assertSingleFileEqualsHistory(emptyInstallation(t))
		assertSingleFileEqualsHistory(emptyInstallation(t), migrations.WithInbox())
		assertSingleFileEqualsHistory(emptyInstallation(t), migrations.WithInbox(), migrations.WithTable(longestTableName))
	})
}

func TestSingleMigrationCreatesPartitions(t *testing.T) {
	t.Parallel()
	i := emptyInstallation(t)
	i.exec("CREATE SCHEMA app")
	assertSingleFileEqualsHistory(i, migrations.WithInbox(), migrations.WithTable("app.Keys"), migrations.WithPartitions(4))

	conflicting := emptyInstallation(t)
	conflicting.exec("CREATE TABLE idempotency_keys_p1 (id INTEGER)")
	_, err := conflicting.exportNew(migrations.WithPartitions(2)).Up(t.Context())
	fixture.AssertMentions(t, err, "already exists")
	conflicting.assertCount("idempotency_keys", -1)
}

func TestSingleMigrationDoesNotHideKeysInALaterSchema(t *testing.T) {
	t.Parallel()
	shared := newInstallation(t)
	shared.exec(`DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET search_path = "Acme", public', current_database()); END $$`)
	i := openInstallation(t, shared.dsn)

	_, err := i.exportNew(migrations.WithSchemaPerTenant(), migrations.WithTable("tenant_keys")).Up(t.Context())
	fixture.AssertMentions(t, err, "Acme")
	i.assertCount("public.tenant_keys", -1)

	i.exec(`CREATE SCHEMA "Acme"`)
	_, err = i.exportNew().Up(t.Context())
	fixture.AssertMentions(t, err, "already exists")
	i.assertCount(`"Acme".idempotency_keys`, -1)

	_, err = i.exportNew(migrations.WithSchemaPerTenant(), migrations.WithInbox()).Up(t.Context())
	fixture.RequireNoError(t, err)
	i.assertComplete(migrations.WithSchemaPerTenant())
}

func TestSingleMigrationDropsNothingWhileTheInboxHasAMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := emptyInstallation(t)
		provider := i.exportNew(migrations.WithInbox())
		_, err := provider.Up(t.Context())
		fixture.RequireNoError(t, err)
		i.exec(insertInboxRow)
		before := i.schema()

		_, err = provider.Down(t.Context())
		fixture.AssertMentions(t, err, "the inbox has pending messages or dead letters")
		i.assertSchema(before)
		i.assertCount("idempotency_keys_inbox", 1)
	})
}

func TestExportsAfterTheSingleMigrationAddOnlyWhatIsMissing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, later := range []exportFunc{migrations.Export, migrations.ExportNew} {
			i := emptyInstallation(t)
			dialect := migrations.WithDialect(i.db.Name())
			dir := t.TempDir()
			first := requireExport(t, 1, migrations.ExportNew, dir, dialect)
			fixture.RequireNoError(t, os.Rename(first[0], filepath.Join(dir, "001_keys.sql")))
			requireExport(t, 0, later, dir, dialect)
			requireExport(t, fixture.PerDatabase[int]{Postgres: 3, MySQL: 2, SQLite: 2}.Of(t), later, dir, dialect, migrations.WithInbox())

			_, err := i.gooseProvider(dir).Up(t.Context())
			fixture.RequireNoError(t, err)
			i.assertComplete()

			// An application may also call Up, for example in its tests.
			before := i.schema()
			fixture.RequireNoError(t, i.library().up())
			i.assertSchema(before)

			other := fixture.PerDatabase[string]{Postgres: "mysql", MySQL: "sqlite", SQLite: "postgres"}.Of(t)
			_, err = later(dir, migrations.WithDialect(other))
			fixture.AssertMentions(t, err, "was exported for a different database")
		}
	})
}

func TestExportNewContinuesAnExistingHistory(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	history := requireExport(t, 4, migrations.Export, dir)
	for _, later := range history[1:] {
		fixture.RequireNoError(t, os.Remove(later))
	}
	requireExport(t, 3, migrations.ExportNew, dir)
}

func TestSingleMigrationOnCitus(t *testing.T) {
	t.Parallel()
	testdb.Citus(t) // This skips the test if there is no cluster.
	for name, opts := range map[string][]migrations.Option{
		"default":           nil,
		"schema per tenant": {migrations.WithSchemaPerTenant()},
		"partitions":        {migrations.WithPartitions(2)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			i := openInstallation(t, testdb.CitusSchema(t))
			provider := i.exportNew(append(opts, migrations.WithInbox())...)
			_, err := provider.Up(t.Context())
			fixture.RequireNoError(t, err)
			i.exec("SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)")
			i.exec("SELECT create_distributed_table('idempotency_keys_inbox', 'event_id', shard_count => 4)")
			i.assertComplete(opts...)
			_, err = provider.Down(t.Context())
			fixture.RequireNoError(t, err)
			i.assertCount("idempotency_keys", -1)
		})
	}
}
