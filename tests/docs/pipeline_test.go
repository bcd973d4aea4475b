//go:build exhaustive

package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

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
