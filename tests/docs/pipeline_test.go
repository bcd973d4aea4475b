//go:build exhaustive

package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func TestExportAfterASquashWritesOnlyNewMigrations(t *testing.T) {
	t.Parallel()
	prefix := regexp.MustCompile("Squashing.+ Copy the lines that begin with `(.*?)`").FindStringSubmatch(documents(t)["docs/reference/schema.md"])[1]
	for name, options := range map[string][]migrations.Option{
		"postgres":    nil,
		"partitioned": {migrations.WithPartitions(4)},
		"mysql":       {migrations.WithDialect("mysql")},
		"sqlite":      {migrations.WithDialect("sqlite3")},
	} {
		t.Run(name, func(t *testing.T) {
			exported, err := migrations.ExportNew(t.TempDir(), options...)
			requireNoError(t, err)
			text, err := os.ReadFile(exported[0])
			requireNoError(t, err)
			markers := regexp.MustCompile("(?m)^"+regexp.QuoteMeta(prefix)+".*\n").FindAllString(string(text), -1)
			dir := t.TempDir()
			baseline := strings.Join(markers, "") + "-- +goose Up\nSELECT 'a schema dump';\n"
			requireNoError(t, os.WriteFile(filepath.Join(dir, "00001_baseline.sql"), []byte(baseline), 0o600))

			written, err := migrations.ExportNew(dir, options...)
			if err != nil || len(written) > 0 {
				t.Fatalf("got the files %q and error %v, want neither", written, err)
			}
			written, err = migrations.ExportNew(dir, append(options, migrations.WithInbox())...)
			if err != nil || len(written) == 0 || !strings.HasSuffix(written[0], "inbox.sql") {
				t.Errorf("got the files %q and error %v, want those of the inbox", written, err)
			}
		})
	}
}

func TestOwnGooseDirectoryRunsOnATestDatabase(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	dir := t.TempDir()
	_, err := migrations.ExportNew(dir)
	requireNoError(t, err)
	db := gormtest.Open(t)
	pool, err := db.DB()
	requireNoError(t, err)
	provider, err := goose.NewProvider(goose.DialectPostgres, pool, os.DirFS(dir))
	requireNoError(t, err)

	call := regexp.MustCompile(`DropTable\((.*?)\)`).FindString(documents(t)["docs/existing-apps.md"])
	for _, table := range regexp.MustCompile(`"(\w+)"`).FindAllStringSubmatch(call, -1) {
		requireNoError(t, db.Migrator().DropTable(table[1]))
	}
	_, err = provider.Up(t.Context())
	requireNoError(t, err)
	requireNoError(t, idempotency.CheckSchema(t.Context(), db))
}
