package operations

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pressly/goose/v3"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// installation is a database with the keys table, but without the inbox.
type installation struct {
	t    *testing.T
	dsn  string
	db   *gorm.DB
	pool *sql.DB
}

func newInstallation(t *testing.T) installation {
	t.Helper()
	return openInstallation(t, testdb.Of(t).DSN(t))
}

func openInstallation(t *testing.T, dsn string) installation {
	t.Helper()
	db := testsql.Open(t, dsn)
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	return installation{t: t, dsn: dsn, db: db, pool: pool}
}

func (i installation) exec(statements string) {
	i.t.Helper()
	testsql.Exec(i.t, i.dsn, statements)
}

// count returns the number of rows in a table, or -1 if it does not exist.
func (i installation) count(table string) int {
	count := -1
	_ = i.pool.QueryRow("SELECT count(*) FROM " + table).Scan(&count)
	return count
}

func (i installation) assertCount(table string, want int) {
	i.t.Helper()
	if got := i.count(table); got != want {
		i.t.Errorf("got %d rows in %s, want %d (-1 means no table)", got, table, want)
	}
}

func (i installation) assertComplete(opts ...migrations.Option) {
	i.t.Helper()
	warnings, err := migrations.Warnings(i.t.Context(), i.pool, withInboxTable(opts...)...)
	if err != nil || len(warnings) > 0 {
		i.t.Errorf("got warnings %q and error %v, want neither", warnings, err)
	}
}

func withInboxTable(opts ...migrations.Option) []migrations.Option {
	return append(slices.Clone(opts), migrations.WithInbox())
}

// insertInboxRow inserts a dead letter.
const insertInboxRow = `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, running, attempts, pauses, received_at,
	failed_at, last_error, header, body) VALUES ('1', 's', 'h', false, 0, 0, CURRENT_TIMESTAMP, '2026-01-01 00:00:00.000000', '', '', '')`

// migrationTool is a way to run the migrations. up includes the inbox.
type migrationTool struct {
	up func(opts ...migrations.Option) error

	// down is nil if the tool cannot roll back.
	down func() error
}

var migrationTools = map[string]func(installation) migrationTool{
	"Up":     installation.library,
	"SQL":    installation.script,
	"Export": installation.goose,
}

// eachMigrationTool runs a test with each tool, on each database.
func eachMigrationTool(t *testing.T, test func(*testing.T, installation, migrationTool), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, tool := range migrationTools {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				i := newInstallation(t)
				test(t, i, tool(i))
			})
		}
	}, needs...)
}

func (i installation) library() migrationTool {
	return migrationTool{
		up: func(opts ...migrations.Option) error {
			return migrations.Up(i.t.Context(), i.pool, withInboxTable(opts...)...)
		},
		down: func() error { return migrations.Down(i.t.Context(), i.pool, migrations.WithInbox()) },
	}
}

func (i installation) script() migrationTool {
	up := func(opts ...migrations.Option) error {
		script, err := migrations.SQL(append(withInboxTable(opts...), migrations.WithDialect(i.db.Name()))...)
		fixture.RequireNoError(i.t, err)
		dsn := i.dsn + fixture.PerDatabase[string]{MySQL: "&multiStatements=true"}.Of(i.t)
		pool := openInstallation(i.t, dsn).pool
		defer pool.Close() // It may be in a failed transaction.
		_, err = pool.Exec(script)
		return err
	}
	return migrationTool{up: up}
}

// gooseProvider runs a directory as the goose CLI does.
func (i installation) gooseProvider(dir string) *goose.Provider {
	dialect := fixture.PerDatabase[goose.Dialect]{Postgres: goose.DialectPostgres, MySQL: goose.DialectMySQL, SQLite: goose.DialectSQLite3}
	provider, err := goose.NewProvider(dialect.Of(i.t), i.pool, os.DirFS(dir))
	fixture.RequireNoError(i.t, err)
	return provider
}

// goose exports the inbox's files to a directory that already has the others. It rolls all of those back.
func (i installation) goose() migrationTool {
	dir := i.t.TempDir()
	up := func(opts ...migrations.Option) error {
		opts = append(slices.Clone(opts), migrations.WithDialect(i.db.Name()))
		_, err := migrations.Export(dir, opts...)
		fixture.RequireNoError(i.t, err)
		_, err = migrations.Export(dir, withInboxTable(opts...)...)
		fixture.RequireNoError(i.t, err)
		_, err = i.gooseProvider(dir).Up(i.t.Context())
		return err
	}
	down := func() error {
		provider := i.gooseProvider(dir)
		for {
			result, err := provider.Down(i.t.Context())
			if err != nil || strings.HasSuffix(result.Source.Path, "_create_idempotency_keys_inbox.sql") {
				return err
			}
		}
	}
	return migrationTool{up: up, down: down}
}

func TestInboxMigrationRollsBackOnlyAnEmptyTable(t *testing.T) {
	t.Parallel()
	eachMigrationTool(t, func(t *testing.T, i installation, tool migrationTool) {
		fixture.RequireNoError(t, tool.up())
		i.exec(insertInboxRow)
		fixture.RequireNoError(t, tool.up())
		i.assertComplete()
		if tool.down == nil {
			return
		}

		fixture.AssertMentions(t, tool.down(), "process or discard them (or delete the rows of its table) and then roll back again")
		i.assertCount("idempotency_keys_inbox", 1)
		i.exec("DELETE FROM idempotency_keys_inbox")
		i.exec(insertInboxRow) // The failed rollback has left no constraint.
		i.exec("DELETE FROM idempotency_keys_inbox")
		fixture.RequireNoError(t, tool.down())
		i.assertCount("idempotency_keys_inbox", -1)
		i.assertCount("idempotency_keys_failures", 0)

		fixture.RequireNoError(t, tool.up())
		i.assertComplete()
		i.exec("DROP TABLE idempotency_keys_inbox")
		fixture.RequireNoError(t, tool.down())
		i.assertCount("idempotency_keys_inbox", -1)
	})
}

func TestRepeatedInboxRollbackKeepsTheOtherTables(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		fixture.RequireNoError(t, i.library().up())
		for range 3 {
			fixture.RequireNoError(t, i.library().down())
		}
		i.assertCount("idempotency_keys_inbox", -1)
		i.assertCount("idempotency_keys_failures", 0)
		i.assertCount("idempotency_keys", 0)
	})
}

// An exported file creates the table without a record in the library's version table.
func TestRollbackOfAnUnrecordedInboxDropsNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		fixture.RequireNoError(t, i.library().up())
		i.exec("DROP TABLE idempotency_goose_version_inbox")
		fixture.AssertMentions(t, i.library().down(), "nothing was rolled back")
		i.assertCount("idempotency_keys_inbox", 0)
		i.assertCount("idempotency_keys_failures", 0)
	})
}

func TestInboxRollbackSeesAMessageThatCommitsMeanwhile(t *testing.T) {
	t.Parallel()
	eachMigrationTool(t, func(t *testing.T, i installation, tool migrationTool) {
		if tool.down == nil {
			return
		}
		fixture.RequireNoError(t, tool.up())
		i.pool.SetMaxOpenConns(1)
		if testdb.Of(t).Has(testdb.PostgreSQL) { // At this level, a query would not see the message after waiting for it.
			fixture.MustExec(t, i.db, "SET default_transaction_isolation = 'repeatable read'")
		}
		other := testsql.Open(t, i.dsn)
		tx := other.Begin()
		defer tx.Rollback()
		fixture.MustExec(t, tx, "DELETE FROM idempotency_keys_inbox WHERE false") // This locks the table, but no row.
		done := make(chan error, 1)
		go func() { done <- tool.down() }()
		waiters := fixture.PerDatabase[string]{
			Postgres: "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'",
			MySQL:    "SELECT count(*) FROM " + fixture.ProcessList(t, other) + " WHERE DB = DATABASE() AND STATE LIKE '%metadata lock'",
		}
		fixture.Eventually(t, "the rollback waits", func() bool { return fixture.QueryValue[int](t, other, waiters.Of(t)) > 0 })
		fixture.MustExec(t, tx, insertInboxRow)
		fixture.RequireNoError(t, tx.Commit().Error)
		if <-done == nil {
			t.Error("the rollback succeeded")
		}
		i.assertCount("idempotency_keys_inbox", 1)
	}, testdb.RowLocks)
}

func TestInboxStaysWritableIfTheRoleMayNotDropIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		fixture.RequireNoError(t, i.library().up())
		user := rand.Text()
		i.exec(fmt.Sprintf("CREATE USER '%[1]s'@localhost; GRANT SELECT, INSERT, DELETE, CREATE, ALTER ON * TO '%[1]s'@localhost", user))
		fixture.AssertMentions(t, openInstallation(t, strings.Replace(i.dsn, "root", user, 1)).library().down(), "denied")
		i.exec(insertInboxRow)
	}, testdb.MySQL)
}

func TestInboxIsCreatedInTheSchemaOfTheKeys(t *testing.T) {
	t.Parallel()
	public := newInstallation(t)
	public.exec("CREATE SCHEMA app")
	app := openInstallation(t, fixture.WithParameter(public.dsn, "search_path", "app,public"))
	fixture.AssertMentions(t, app.script().up(), "ambiguous search path")
	fixture.AssertMentions(t, app.library().up(), "ambiguous search path")
	fixture.RequireNoError(t, app.library().up(migrations.WithTable("public.idempotency_keys")))
	public.assertComplete()
	public.assertCount("app.idempotency_keys_inbox", -1)
}

func TestMigrationsWithoutTheOptionIgnoreTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		status := func(opts ...migrations.Option) []migrations.MigrationStatus {
			list, err := migrations.Status(t.Context(), i.pool, opts...)
			fixture.RequireNoError(t, err)
			return list
		}
		before := status()
		records := i.count(migrations.DefaultVersionTable)
		if last := status(migrations.WithInbox())[len(before)]; last.Version != 1001 || last.Applied() {
			t.Errorf("got %+v, want migration 1001 as pending", last)
		}
		i.assertCount("idempotency_keys_inbox", -1)
		i.assertCount("idempotency_goose_version_inbox", -1)

		fixture.RequireNoError(t, i.library().up())
		i.exec(insertInboxRow)
		i.assertCount(migrations.DefaultVersionTable, records)
		if after := status(); !slices.Equal(after, before) {
			t.Errorf("got status %v, want %v", after, before)
		}

		// This also applies the keys' migrations after the inbox's, as an upgrade would.
		for _, dropped := range []string{"idempotency_keys_failures", "idempotency_keys"} {
			fixture.RequireNoError(t, migrations.Down(t.Context(), i.pool))
			i.assertCount(dropped, -1)
		}
		fixture.RequireNoError(t, migrations.Up(t.Context(), i.pool))
		i.assertCount("idempotency_keys_inbox", 1)
		i.assertComplete()
		if last := status(migrations.WithInbox())[len(before)]; !last.Applied() {
			t.Errorf("got %+v, want it applied", last)
		}
	})
}

func TestFilesWithoutTheOptionDoNotCreateTheInbox(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, err := migrations.Export(dir)
	fixture.RequireNoError(t, err)
	script, err := migrations.SQL()
	fixture.RequireNoError(t, err)
	texts := regexp.MustCompile(`CREATE .*`).FindAllString(script, -1) // The script also revokes access to an existing inbox.
	for _, files := range []fs.FS{migrations.FS, os.DirFS(dir)} {
		fixture.RequireNoError(t, fs.WalkDir(files, ".", func(path string, _ fs.DirEntry, err error) error {
			texts = append(texts, path)
			return err
		}))
	}
	for _, text := range texts {
		if strings.Contains(text, "inbox") {
			t.Errorf("found the inbox in %s", text)
		}
	}
}

func TestWarningsRestoreTheInboxIndexes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		fixture.RequireNoError(t, i.library().up())
		const dropAll = "DROP INDEX idx_idempotency_keys_inbox_due; DROP INDEX idx_idempotency_keys_inbox_dead; " +
			"DROP INDEX idx_idempotency_keys_inbox_source"
		drops := fixture.PerDatabase[string]{Postgres: dropAll, MySQL: "DROP INDEX dead ON idempotency_keys_inbox", SQLite: dropAll}.Of(t)
		i.exec(drops)
		warnings, err := migrations.Warnings(t.Context(), i.pool, migrations.WithInbox())
		if err != nil || len(warnings) != strings.Count(drops, "DROP") {
			t.Fatalf("got %q, %v; want a warning for each index", warnings, err)
		}
		for _, warning := range warnings {
			_, fix, _ := strings.Cut(warning, ": run ")
			i.exec(fix)
		}
		i.assertComplete()
	})
}

// The application's role has the privileges that docs/migrations.md lists.
func TestInboxChecksForTheApplicationsRole(t *testing.T) {
	t.Parallel()
	owner := newInstallation(t)
	fixture.RequireNoError(t, owner.library().up())
	role := fixture.NewRole(t, owner.db)
	owner.exec("GRANT SELECT ON idempotency_goose_version, idempotency_goose_version_inbox TO " + role)
	pool, err := fixture.OpenAsRole(t, role, fixture.DBOptions{DSN: owner.dsn}).DB()
	fixture.RequireNoError(t, err)
	up := func() error { return migrations.Up(t.Context(), pool, migrations.WithInbox()) }
	fixture.RequireNoError(t, up())

	owner.exec("ALTER TABLE idempotency_keys_inbox ENABLE ROW LEVEL SECURITY")
	fixture.AssertMentions(t, up(), "row-level security hides messages")
	owner.exec("CREATE POLICY all_rows ON idempotency_keys_inbox TO " + role + " USING (true)")
	fixture.RequireNoError(t, up())

	owner.exec(`CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
		CREATE TRIGGER keep BEFORE INSERT ON idempotency_keys_inbox FOR EACH ROW EXECUTE FUNCTION keep()`)
	fixture.RequireNoError(t, up())
	fixture.AssertMentions(t, migrations.Validate(t.Context(), pool, migrations.WithInbox()), "a BEFORE INSERT trigger")
}

func TestInboxMigrationOnCitus(t *testing.T) {
	t.Parallel()
	i := openInstallation(t, testdb.Citus(t).DSN(t))
	fixture.RequireNoError(t, i.library().up())
	warnings, err := migrations.Warnings(t.Context(), i.pool, migrations.WithInbox())
	if err != nil || len(warnings) != 1 {
		t.Fatalf("got warnings %q and error %v, want one warning that the inbox is not distributed", warnings, err)
	}
	_, remedy, _ := strings.Cut(warnings[0], ": run ")
	if !strings.Contains(remedy, "'source'") {
		t.Errorf("got the remedy %q, want it to distribute the inbox by source", remedy)
	}
	i.exec(remedy)
	fixture.RequireNoError(t, i.library().up())
	i.assertComplete()
	i.exec(strings.Replace(insertInboxRow, "CURRENT_TIMESTAMP", "'2000-01-01'", 1))
	fixture.AssertMentions(t, i.library().down(), "was not dropped")
	i.exec("DELETE FROM idempotency_keys_inbox")
	fixture.RequireNoError(t, i.library().down())
	i.assertCount("idempotency_keys_inbox", -1)
}
