package migrations_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/migrations"
)

func TestGooseNamesTheFixForAPartitionedTable(t *testing.T) {
	t.Parallel()
	pool := openPool(t, emptyDatabase(t))
	noError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(2)))
	exec(t, pool, "DELETE FROM idempotency_goose_version WHERE version_id >= 3")
	provider := gooseProvider(t, pool, migrations.FS, migrations.DefaultVersionTable)
	_, err := provider.Up(t.Context())
	assertErrorContains(t, err, "--partitions 2", "idempotency migrate up")

	noError(t, migrations.Up(t.Context(), pool))
	_, err = provider.Up(t.Context())
	noError(t, err)
}

// Production was partitioned by hand, while new databases get the ordinary table from the first exported migration.
func TestExportForARepartitionedTableFitsBothLayouts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	written, err := migrations.Export(dir)
	noError(t, err)
	noError(t, os.Remove(written[2]))
	_, err = migrations.Export(dir, migrations.WithPartitions(2))
	noError(t, err)

	fresh := openPool(t, emptyDatabase(t))
	_, err = gooseProvider(t, fresh, os.DirFS(dir), "goose_db_version").Up(t.Context())
	noError(t, err)

	production := openPool(t, emptyDatabase(t))
	noError(t, migrations.Up(t.Context(), production, migrations.WithPartitions(2)))
	provider := gooseProvider(t, production, os.DirFS(dir), "goose_db_version")
	_, err = provider.UpTo(t.Context(), provider.ListSources()[1].Version)
	noError(t, err)
	exec(t, production, "DROP INDEX idx_idempotency_keys_expires_at")
	_, err = provider.Up(t.Context())
	assertErrorContains(t, err, "the index on expires_at is missing")
	noError(t, migrations.Up(t.Context(), production))
	_, err = provider.Up(t.Context())
	noError(t, err)
}

func TestExportAcceptsDialectAliases(t *testing.T) {
	t.Parallel()
	for alias, want := range map[string]string{
		"postgresql": "USING BRIN", "pgx": "USING BRIN", "MariaDB": "ENGINE=InnoDB", "sqlite3": "payload_digest  BLOB",
	} {
		written, err := migrations.Export(filepath.Join(t.TempDir(), "db", "migrations"), migrations.WithDialect(alias))
		noError(t, err)
		text, err := os.ReadFile(written[0])
		noError(t, err)
		if !strings.Contains(string(text), want) {
			t.Errorf("the file for %s does not contain %q", alias, want)
		}
	}
	_, err := migrations.Export(t.TempDir(), migrations.WithDialect("oracle"))
	assertErrorContains(t, err, `unknown dialect "oracle"`)
}
