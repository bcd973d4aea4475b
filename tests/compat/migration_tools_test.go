package compat_test

import (
	"database/sql"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"

	atlasmigrate "ariga.io/atlas/sql/migrate"
	atlaspostgres "ariga.io/atlas/sql/postgres"
	"ariga.io/atlas/sql/schema"
	"github.com/golang-migrate/migrate/v4"
	"github.com/golang-migrate/migrate/v4/database"
	migratemysql "github.com/golang-migrate/migrate/v4/database/mysql"
	migratepostgres "github.com/golang-migrate/migrate/v4/database/postgres"
	migratesqlite "github.com/golang-migrate/migrate/v4/database/sqlite"
	"github.com/golang-migrate/migrate/v4/source/iofs"
	"github.com/pressly/goose/v3"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// These tests follow the manual's instructions for Atlas and golang-migrate.
const (
	schemaPage    = "../../docs/reference/schema.md"
	upgradingPage = "../../UPGRADING.md"
)

func TestAtlasInspectsNewInstallations(t *testing.T) {
	t.Parallel()
	for name, install := range map[string]func(*testing.T, *sql.DB){
		"AutoMigrate": func(t *testing.T, pool *sql.DB) {
			db := open(t, postgres.New(postgres.Config{Conn: pool}), gorm.Config{})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		},
		"Up": func(t *testing.T, pool *sql.DB) {
			requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
		},
		"Up with partitions": func(t *testing.T, pool *sql.DB) {
			requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(2)))
		},
		"SQL": func(t *testing.T, pool *sql.DB) {
			execute(t, pool, scriptWithInbox(t, "postgres"))
		},
		"ExportNew": func(t *testing.T, pool *sql.DB) {
			runGoose(t, pool, exported(t, migrations.ExportNew, migrations.WithInbox()))
		},
		"ExportNew with partitions": func(t *testing.T, pool *sql.DB) {
			runGoose(t, pool, exported(t, migrations.ExportNew, migrations.WithPartitions(2)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := emptyPostgres(t)
			install(t, pool)
			if _, found := inspect(t, pool).Table("idempotency_keys"); !found {
				t.Error("Atlas did not find the keys table")
			}
		})
	}
}

func TestAtlasInspectsNumberedMigrationsAfterTheDocumentedStatement(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		files   fs.FS
		command string
	}{
		"FS":                     {migrations.FS, "ALTER INDEX"},
		"Export":                 {exported(t, migrations.Export, migrations.WithInbox()), "ALTER INDEX"},
		"Export with partitions": {exported(t, migrations.Export, migrations.WithPartitions(2)), "DROP INDEX"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := emptyPostgres(t)
			runGoose(t, pool, c.files)
			want := findInManual(t, schemaPage, "`(failed parsing [^`]*)`")
			_, err := openAtlas(t, pool).InspectSchema(t.Context(), "public", nil)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("before the statement: got %v, want %q", err, want)
			}

			execute(t, pool, findInManual(t, upgradingPage, "```sql([^`]*"+c.command+"[^`]*)```"))
			inspect(t, pool)
			requireNoWarnings(t, pool)
		})
	}
}

func TestAtlasKeepsTheTablesOnlyIfTheDesiredSchemaHasTheScript(t *testing.T) {
	t.Parallel()
	current := emptyPostgres(t)
	execute(t, current, createOrders)
	requireNoError(t, migrations.Up(t.Context(), current, migrations.WithInbox()))
	desired := emptyPostgres(t)
	execute(t, desired, createOrders)

	if got := plan(t, current, desired); !strings.Contains(got, `DROP TABLE "public"."idempotency_keys"`) {
		t.Errorf("without the script: want a plan that drops the keys table, got\n%s", got)
	}
	runAtlas(t, desired, scriptWithInbox(t, "postgres"))
	if got := plan(t, current, desired); got != "" {
		t.Errorf("with the script: want an empty plan, got\n%s", got)
	}
}

func TestAtlasAppliesTheScript(t *testing.T) {
	t.Parallel()
	text := findInManual(t, schemaPage, "`(-- atlas:[^`]*)`") + "\n\n" + scriptWithInbox(t, "postgres")
	// Only Atlas's CLI acts on the directive. The executor never begins a transaction.
	mode := atlasmigrate.NewLocalFile("1_idempotency.sql", []byte(text)).Directive("txmode")
	if len(mode) != 1 || mode[0] != "none" {
		t.Errorf("got txmode %q, want none", mode)
	}
	pool := emptyPostgres(t)
	runAtlas(t, pool, text)
	requireNoWarnings(t, pool, migrations.WithInbox())
}

func TestGolangMigrateAppliesTheScript(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dialect := testdb.Of(t).Name
		name := findInManual(t, schemaPage, `> (\w+\.up\.sql)`)
		source, err := iofs.New(fstest.MapFS{name: {Data: []byte(scriptWithInbox(t, dialect))}}, ".")
		requireNoError(t, err)
		pool, driver := openGolangMigrate(t, dialect)
		migrator, err := migrate.NewWithInstance("iofs", source, dialect, driver)
		requireNoError(t, err)

		requireNoError(t, migrator.Up())
		requireNoWarnings(t, pool, migrations.WithInbox())
	})
}

// openGolangMigrate returns an empty database, and golang-migrate's driver for it.
func openGolangMigrate(t *testing.T, dialect string) (pool *sql.DB, driver database.Driver) {
	t.Helper()
	var err error
	switch dialect {
	case "mysql":
		pool, err = sql.Open("mysql", mysqlserver.DSN(t)+"&multiStatements=true")
		requireNoError(t, err)
		driver, err = migratemysql.WithInstance(pool, &migratemysql.Config{})
	case "sqlite":
		pool, err = sql.Open("sqlite", filepath.Join(t.TempDir(), "app.db"))
		requireNoError(t, err)
		driver, err = migratesqlite.WithInstance(pool, &migratesqlite.Config{})
	default:
		pool = emptyPostgres(t)
		driver, err = migratepostgres.WithInstance(pool, &migratepostgres.Config{})
	}
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, driver.Close()) })
	return pool, driver
}

func emptyPostgres(t *testing.T) *sql.DB {
	t.Helper()
	pool := connect(t, gormtest.DSN(t))
	execute(t, pool, "DROP SCHEMA public CASCADE", "CREATE SCHEMA public")
	return pool
}

// findInManual returns the first group of the pattern's first match in a page of the manual.
func findInManual(t *testing.T, file, pattern string) string {
	t.Helper()
	page, err := os.ReadFile(file)
	requireNoError(t, err)
	match := regexp.MustCompile(pattern).FindSubmatch(page)
	if match == nil {
		t.Fatalf("%s has no match for %s", file, pattern)
	}
	return string(match[1])
}

func scriptWithInbox(t *testing.T, dialect string) string {
	t.Helper()
	script, err := migrations.SQL(migrations.WithDialect(dialect), migrations.WithInbox())
	requireNoError(t, err)
	return script
}

func exported(t *testing.T, export func(string, ...migrations.Option) ([]string, error), opts ...migrations.Option) fs.FS {
	t.Helper()
	dir := t.TempDir()
	_, err := export(dir, opts...)
	requireNoError(t, err)
	return os.DirFS(dir)
}

func runGoose(t *testing.T, pool *sql.DB, files fs.FS) {
	t.Helper()
	provider, err := goose.NewProvider(goose.DialectPostgres, pool, files)
	requireNoError(t, err)
	_, err = provider.Up(t.Context())
	requireNoError(t, err)
}

func requireNoWarnings(t *testing.T, pool *sql.DB, opts ...migrations.Option) {
	t.Helper()
	warnings, err := migrations.Warnings(t.Context(), pool, opts...)
	requireNoError(t, err)
	if len(warnings) > 0 {
		t.Errorf("got warnings %q, want none", warnings)
	}
}

func openAtlas(t *testing.T, db schema.ExecQuerier) atlasmigrate.Driver {
	t.Helper()
	driver, err := atlaspostgres.Open(db)
	requireNoError(t, err)
	return driver
}

func inspect(t *testing.T, pool *sql.DB) *schema.Schema {
	t.Helper()
	public, err := openAtlas(t, pool).InspectSchema(t.Context(), "public", nil)
	requireNoError(t, err)
	return public
}

// plan returns the statements with which Atlas would change the current schema into the desired one.
func plan(t *testing.T, current, desired *sql.DB) string {
	t.Helper()
	driver := openAtlas(t, current)
	changes, err := driver.SchemaDiff(inspect(t, current), inspect(t, desired))
	requireNoError(t, err)
	planned, err := driver.PlanChanges(t.Context(), "test", changes)
	requireNoError(t, err)
	var statements []string
	for _, change := range planned.Changes {
		statements = append(statements, change.Cmd)
	}
	return strings.Join(statements, "\n")
}

// runAtlas applies a migration file with Atlas, which splits it into statements.
func runAtlas(t *testing.T, pool *sql.DB, text string) {
	t.Helper()
	dir := &atlasmigrate.MemDir{}
	requireNoError(t, dir.WriteFile("1_idempotency.sql", []byte(text)))
	sum, err := dir.Checksum()
	requireNoError(t, err)
	requireNoError(t, atlasmigrate.WriteSumFile(dir, sum))

	conn, err := pool.Conn(t.Context()) // The script's transaction needs a single connection.
	requireNoError(t, err)
	defer conn.Close()
	executor, err := atlasmigrate.NewExecutor(openAtlas(t, conn), dir, atlasmigrate.NopRevisionReadWriter{}, atlasmigrate.WithAllowDirty(true))
	requireNoError(t, err)
	requireNoError(t, executor.ExecuteN(t.Context(), 0))
}
