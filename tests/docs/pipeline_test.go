//go:build exhaustive

package docs

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func ready(ctx context.Context, gormDB *gorm.DB) error {
	if err := idempotency.CheckSchema(ctx, gormDB); err != nil {
		return err
	}
	_, err := idempotency.Lookup(ctx, gormDB, "readiness", "probe")
	if errors.Is(err, idempotency.ErrKeyNotFound) {
		return nil
	}
	return err
}

func TestReadinessProbeFindsAMissingGrant(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	source, err := os.ReadFile("pipeline_test.go")
	requireNoError(t, err)
	if !strings.Contains(string(source), printed(t, "docs/migrations.md", "func ready")) {
		t.Fatal("the probe in this file differs from the manual")
	}

	dsn := gormtest.DSN(t)
	admin := openDB(t, dsn)
	role := newRole(t, admin)
	db := openDBAs(t, dsn, role)
	requireNoError(t, idempotency.CheckSchema(t.Context(), db))
	if err := ready(t.Context(), db); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Errorf("without the grants: got %v, want a denied permission", err)
	}
	mustExec(t, admin, strings.ReplaceAll(printed(t, "docs/migrations.md", "GRANT"), "app_service", role))
	requireNoError(t, ready(t.Context(), db))
}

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
