package migrations_test

import (
	"database/sql"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// schema is the table of keys, its indexes and partitions, as the catalogue describes them.
const schema = `
SELECT concat_ws(' ', c.relname, c.relkind, c.reloptions, pg_get_expr(c.relpartbound, c.oid), pg_get_partkeydef(c.oid),
       (SELECT string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attcollation::regcollation), ', ' ORDER BY a.attnum)
        FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0),
       CASE WHEN c.relkind IN ('i', 'I') THEN pg_get_indexdef(c.oid) END)
FROM pg_class c WHERE c.relnamespace = 'app'::regnamespace AND c.relname !~ 'goose' ORDER BY c.relname`

// comparableSchema hides the one intended difference: exported files name the partitions' indexes on expires_at.
func comparableSchema(t *testing.T, pool *sql.DB) string {
	t.Helper()
	return strings.ReplaceAll(query(t, pool, schema), "_expires_at_claimed_at_idx", "_expires")
}

// command is what goose's command does with a folder of files.
func command(t *testing.T, pool *sql.DB, files fs.FS, versions string) *goose.Provider {
	t.Helper()
	provider, err := goose.NewProvider(goose.DialectPostgres, pool, files, goose.WithTableName(versions), goose.WithDisableGlobalRegistry(true))
	ok(t, err)
	return provider
}

// Printed, exported or run by goose's command, the migrations make the table that Up makes, and Up then finds nothing
// to do.
func TestEveryWayMakesTheSameTable(t *testing.T) {
	t.Parallel()
	for _, opts := range [][]migrations.Option{
		nil,
		{migrations.WithTable("app.Keys"), migrations.WithPartitions(4)},
	} {
		made := open(t, with(emptyDatabase(t), "search_path", "app"))
		exec(t, made, "CREATE SCHEMA app")
		ok(t, migrations.Up(t.Context(), made, opts...))
		for way, run := range map[string]func(t *testing.T, pool *sql.DB){
			"SQL": func(t *testing.T, pool *sql.DB) {
				script, err := migrations.SQL(opts...)
				ok(t, err)
				exec(t, pool, script, script)
			},
			"Export": func(t *testing.T, pool *sql.DB) {
				dir := t.TempDir()
				_, err := migrations.Export(dir, opts...)
				ok(t, err)
				application := command(t, pool, os.DirFS(dir), "goose_db_version")
				_, err = application.Up(t.Context())
				ok(t, err)
				_, err = application.DownTo(t.Context(), 0)
				ok(t, err)
				equal(t, "after Down", query(t, pool, schema), "")
				_, err = application.Up(t.Context())
				ok(t, err)
				ok(t, migrations.Up(t.Context(), pool, opts...)) // records the version
			},
			"the files": func(t *testing.T, pool *sql.DB) {
				if len(opts) > 0 {
					ok(t, migrations.Up(t.Context(), pool, opts...)) // the files are for the default table alone
					return
				}
				_, err := command(t, pool, migrations.FS, "idempotency_goose_version").Up(t.Context())
				ok(t, err)
				pending, err := command(t, made, migrations.FS, "app.idempotency_goose_version").HasPending(t.Context())
				if err != nil || pending {
					t.Errorf("goose does not read the versions that Up has recorded: %t, %v", pending, err)
				}
			},
		} {
			t.Run(way, func(t *testing.T) {
				config := with(emptyDatabase(t), "search_path", "app")
				pool := open(t, config)
				exec(t, pool, "CREATE SCHEMA app")
				run(t, pool)
				equal(t, "schema", comparableSchema(t, pool), comparableSchema(t, made))
				ok(t, migrations.Up(t.Context(), open(t, with(config, "default_transaction_read_only", "on")), opts...))
			})
		}
	}
}

func TestExportNumbersAsTheFolderDoes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		files []string
		want  string // a pattern of the new file's number
	}{
		"five digits":        {[]string{"00001_a.sql", "00041_b.go"}, `00042`},
		"three digits":       {[]string{"001_a.sql", "999_b.sql"}, `1000`},
		"timestamps":         {[]string{"00001_a.sql", "20140102030405_b.sql"}, `20[2-9]\d{11}`},
		"the future":         {[]string{"99991231235959_a.sql"}, `99991231235960`},
		"nothing of goose's": {[]string{"README.md", "seed.sql", "x1_a.sql", "7_notes.txt"}, `20\d{12}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			for _, file := range c.files {
				ok(t, os.WriteFile(filepath.Join(dir, file), nil, 0o600))
			}
			written, err := migrations.Export(dir)
			ok(t, err)
			if len(written) != len(files) || !regexp.MustCompile(`/`+c.want+`_create_idempotency_keys\.sql$`).MatchString(written[0]) {
				t.Fatalf("wrote %q, want %s_…", written, c.want)
			}
			// Under another name the file is known again. Another table's is another file.
			ok(t, os.Rename(written[0], filepath.Join(dir, "99991231235969_keys.sql")))
			again, err := migrations.Export(dir)
			if err != nil || len(again) != 0 {
				t.Errorf("the second Export wrote %q, %v", again, err)
			}
			other, err := migrations.Export(dir, migrations.WithTable("app.keys"))
			if err != nil || len(other) != len(files) || filepath.Base(other[0]) != "99991231235970_create_idempotency_keys.sql" {
				t.Errorf("for another table Export wrote %q, %v", other, err)
			}
		})
	}
}
