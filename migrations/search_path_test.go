package migrations_test

import (
	"crypto/rand"
	"database/sql"
	"errors"
	"log"
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const (
	insertKey = "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'e', '')"

	// schemasWithKeyTable lists the schemas that have a key table.
	schemasWithKeyTable = "SELECT string_agg(schemaname, ' ' ORDER BY schemaname) FROM pg_tables WHERE tablename = 'idempotency_keys'"
)

// migrationMethods are the ways to migrate that accept options.
var migrationMethods = map[string]func(t *testing.T, pool *sql.DB, opts ...migrations.Option) error{
	"Up": func(t *testing.T, pool *sql.DB, opts ...migrations.Option) error {
		return migrations.Up(t.Context(), pool, opts...)
	},
	"SQL": func(t *testing.T, pool *sql.DB, opts ...migrations.Option) error {
		script, err := migrations.SQL(opts...)
		noError(t, err)
		_, err = pool.ExecContext(t.Context(), script)
		return err
	},
	"Export": func(t *testing.T, pool *sql.DB, opts ...migrations.Option) error {
		dir := t.TempDir()
		_, err := migrations.Export(dir, opts...)
		noError(t, err)
		_, err = gooseProvider(t, pool, os.DirFS(dir), "goose_db_version").Up(t.Context())
		return err
	},
}

// installedInPublic returns a database with one key in public's table, and a pool with the default search path.
func installedInPublic(t *testing.T) (*pgx.ConnConfig, *sql.DB) {
	t.Helper()
	config := emptyDatabase(t)
	pool := openPool(t, config)
	noError(t, migrations.Up(t.Context(), pool))
	exec(t, pool, insertKey)
	return config, pool
}

// upAndWarnings returns what Up logs, and what Warnings returns afterwards.
func upAndWarnings(t *testing.T, pool *sql.DB, opts ...migrations.Option) (logged, returned string) {
	t.Helper()
	var output strings.Builder
	noError(t, migrations.Up(t.Context(), pool, append(opts, migrations.WithLogger(slog.New(slog.NewTextHandler(&output, nil))))...))
	warnings, err := migrations.Warnings(t.Context(), pool, opts...)
	noError(t, err)
	return output.String(), strings.Join(warnings, "\n")
}

func assertWarns(t *testing.T, pool *sql.DB, parts ...string) {
	t.Helper()
	logged, returned := upAndWarnings(t, pool)
	for _, part := range parts {
		if !strings.Contains(logged, part) || !strings.Contains(returned, part) {
			t.Errorf("got log %q and warnings %q, want %q in both", logged, returned, part)
		}
	}
}

func assertNoWarning(t *testing.T, pool *sql.DB, opts ...migrations.Option) {
	t.Helper()
	logged, returned := upAndWarnings(t, pool, opts...)
	assertEqual(t, "warnings", logged+returned, "")
}

// A new table in the first schema would hide the keys from every claim, and a shared one would mix the tenants' keys.
func TestUpKeepsAndReportsATableInALaterSchema(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA app")
	for _, path := range []string{`"$user", public`, "pg_catalog, PUBLIC, app", `"public",app`} {
		assertNoWarning(t, openPool(t, withSetting(config, "search_path", path)))
	}

	exec(t, admin, "CREATE SCHEMA AUTHORIZATION CURRENT_USER")
	before := queryLines(t, admin, relationsQuery)
	for _, path := range []string{"app, public", `"$user", public`, "missing,public"} {
		pool := openPool(t, withSetting(config, "search_path", path))
		assertWarns(t, pool, "ambiguous search path", "public.idempotency_keys", "each other's responses", "WithSchemaPerTenant")
		assertNoWarning(t, pool, migrations.WithTable("public.idempotency_keys"))
	}
	assertEqual(t, "relations", queryLines(t, admin, relationsQuery), before)
}

// The search path of Supabase's default role begins with an entry that names no schema.
func TestSupabasesSearchPathIsNotATenants(t *testing.T) {
	t.Parallel()
	config, _ := installedInPublic(t)
	supabase := openPool(t, withSetting(config, "search_path", `"\$user", public, extensions`))
	assertNoWarning(t, supabase)
	assertNoWarning(t, supabase, migrations.WithSchemaPerTenant())

	tenant := openPool(t, withSetting(config, "search_path", `"\$user", missing, public`))
	assertWarns(t, tenant, "ambiguous search path", "missing")
}

// The test is not parallel, because it redirects the default logger.
func TestUpWarnsWithTheDefaultLogger(t *testing.T) {
	config, _ := installedInPublic(t)
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output)
	noError(t, migrations.Up(t.Context(), openPool(t, withSetting(config, "search_path", "a,public"))))
	if !strings.Contains(output.String(), "WARN idempotency: migrate up: ambiguous search path") {
		t.Errorf("got log %q, want a warning", output.String())
	}
}

// The server skips a missing schema, so the tenant would get the table in public.
func TestSchemaPerTenantRejectsAMissingSchema(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	role := "tenant_" + strings.ToLower(rand.Text())
	exec(t, admin, "CREATE ROLE "+role+"; CREATE SCHEMA "+role)
	t.Cleanup(func() { _, _ = admin.Exec("DROP ROLE " + role) })
	for schema, tenant := range map[string]*pgx.ConnConfig{
		"a":    withSetting(config, "search_path", "A,public"),
		"B, c": withSetting(config, "search_path", `pg_catalog, "$user", "B, c", public`),
		role:   withSetting(config, "role", role), // It lacks USAGE on its schema.
	} {
		perTenant := migrations.WithSchemaPerTenant()
		err := migrations.Up(t.Context(), openPool(t, tenant), perTenant)
		assertErrorContains(t, err, `schema "`+schema+`"`, "create it")
		if !errors.Is(err, idempotency.ErrSchema) {
			t.Errorf("got %v, want ErrSchema", err)
		}
		assertErrorContains(t, migrationMethods["SQL"](t, openPool(t, tenant), perTenant), `schema "`+schema+`"`, "create it")
	}
}

func TestSchemaPerTenantAcceptsANameThatTheServerTruncates(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	schema := strings.Repeat("a", 70)
	exec(t, admin, "CREATE SCHEMA "+schema)
	for _, method := range []string{"SQL", "Up"} {
		pool := openPool(t, withSetting(config, "search_path", schema+",public"))
		noError(t, migrationMethods[method](t, pool, migrations.WithSchemaPerTenant()))
	}
}

// These methods cannot tell a new tenant from an existing installation, so they must neither fail nor stay silent.
func TestGeneratedSQLThatHidesKeysIsReported(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, method := range []string{"Export", "SQL"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			config, admin := installedInPublic(t)
			exec(t, admin, "CREATE SCHEMA app", "DROP INDEX idx_idempotency_keys_incomplete") // The script would adopt a complete table.
			config = withSetting(config, "search_path", "app,public")
			var notices string
			config.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) { notices += notice.Message }
			pool := openPool(t, config)
			noError(t, migrationMethods[method](t, pool))
			assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), "app public")
			assertWarns(t, pool, "hides the keys in", "public.idempotency_keys", "--schema-per-tenant")
			if method == "SQL" && !strings.Contains(notices, "in schema app hides the keys") {
				t.Errorf("got the notices %q, want a warning about the hidden keys", notices)
			}
		})
	}
}

func TestExportedFilesMayHideAnEmptyTable(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA a", "DELETE FROM idempotency_keys")
	pool := openPool(t, withSetting(config, "search_path", "a,public"))
	noError(t, migrationMethods["Export"](t, pool))
	assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), "a public")
	assertNoWarning(t, pool)
}

func TestScriptReportsATableInALaterSchema(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA a")
	config = withSetting(config, "search_path", "a,public")
	var warnings string
	config.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		if notice.SeverityUnlocalized == "WARNING" {
			warnings += notice.Message
		}
	}
	noError(t, migrationMethods["SQL"](t, openPool(t, config)))
	assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), "public")
	if !strings.Contains(warnings, "schema a has no table idempotency_keys of its own") {
		t.Errorf("got warnings %q, want one about the shared table", warnings)
	}
}

func TestHiddenKeysAreReported(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA app")
	pool := openPool(t, withSetting(config, "search_path", "app,public"))
	_, err := gooseProvider(t, pool, migrations.FS, "app.idempotency_goose_version").Up(t.Context())
	noError(t, err)
	assertWarns(t, pool, "ambiguous search path", "hides the keys in", "public.idempotency_keys")

	exec(t, admin, "ALTER TABLE public.idempotency_keys DROP COLUMN payload_digest") // Now it is the application's own table.
	assertNoWarning(t, pool)
}
