package operations

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// switchToGoose returns a database that Up has migrated, with a message in its inbox, and a directory of exported files.
func switchToGoose(t *testing.T) (i installation, dir string) {
	t.Helper()
	i = newInstallation(t)
	fixture.RequireNoError(t, i.library().up())
	i.exec(insertInboxRow)
	dir = t.TempDir()
	_, err := migrations.Export(dir, migrations.WithInbox(), migrations.WithDialect(i.db.Name()))
	fixture.RequireNoError(t, err)
	return i, dir
}

func orderingFile(t *testing.T, dir string) string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "*_add_inbox_ordering_keys.sql"))
	if err != nil || len(files) != 1 {
		t.Fatalf("got the files %q and error %v, want one file", files, err)
	}
	return files[0]
}

// recordAsApplied runs the manual's statement with the number of a file.
func (i installation) recordAsApplied(file string) {
	i.t.Helper()
	manual, err := os.ReadFile("../../docs/reference/schema.md")
	fixture.RequireNoError(i.t, err)
	statement := regexp.MustCompile(`INSERT INTO goose_db_version .*;`).FindString(string(manual))
	if statement == "" {
		i.t.Fatal("docs/reference/schema.md does not have the statement")
	}
	version, _, _ := strings.Cut(filepath.Base(file), "_")
	i.exec(regexp.MustCompile(`\d{14}`).ReplaceAllString(statement, version))
}

func TestDocumentedSwitchFromUpToGooseKeepsTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i, dir := switchToGoose(t)
		before := i.schema()
		if testdb.Of(t).Has(testdb.SQLite) {
			_, err := i.gooseProvider(dir).Up(t.Context())
			fixture.AssertMentions(t, err, "duplicate column name")
			i.recordAsApplied(orderingFile(t, dir))
		}
		_, err := i.gooseProvider(dir).Up(t.Context())
		fixture.RequireNoError(t, err)
		i.assertSchema(before)
		i.assertOrdering(1)

		fresh := emptyInstallation(t)
		_, err = fresh.gooseProvider(dir).Up(t.Context())
		fixture.RequireNoError(t, err)
		fresh.assertOrdering(0)
	})
}

// The file's own comment suggests this edit, and the manual warns against it.
func TestOrderingFileWithoutItsColumnsFailsOnANewDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i, dir := switchToGoose(t)
		file := orderingFile(t, dir)
		text, err := os.ReadFile(file)
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, os.WriteFile(file, regexp.MustCompile(`(?m)^ALTER TABLE .* ADD COLUMN .*$`).ReplaceAll(text, nil), 0o600))

		_, err = i.gooseProvider(dir).Up(t.Context())
		fixture.RequireNoError(t, err)
		_, err = emptyInstallation(t).gooseProvider(dir).Up(t.Context())
		fixture.AssertMentions(t, err, "no such column")
	}, testdb.SQLite)
}
