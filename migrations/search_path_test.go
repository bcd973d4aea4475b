package migrations_test

import (
	"crypto/rand"
	"database/sql"
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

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

// checkSchema runs the plugin's own check on a pool.
func checkSchema(t *testing.T, pool *sql.DB, table string) error {
	t.Helper()
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}))
	noError(t, err)
	noError(t, db.Use(idempotency.New(idempotency.Config{Table: table})))
	return idempotency.CheckSchema(t.Context(), db)
}

// assertAmbiguous requires Up and both checks to fail.
func assertAmbiguous(t *testing.T, pool *sql.DB, parts ...string) {
	t.Helper()
	for _, err := range []error{migrations.Up(t.Context(), pool), migrations.Validate(t.Context(), pool), checkSchema(t, pool, "")} {
		assertErrorContains(t, err, append(parts, "ambiguous search path", "WithSchemaPerTenant")...)
		if !errors.Is(err, idempotency.ErrSchema) {
			t.Errorf("got %v, want ErrSchema", err)
		}
	}
}

// assertNoWarning requires Up to log nothing, and Warnings to return nothing afterwards.
func assertNoWarning(t *testing.T, pool *sql.DB, opts ...migrations.Option) {
	t.Helper()
	var logged strings.Builder
	noError(t, migrations.Up(t.Context(), pool, append(opts, migrations.WithLogger(slog.New(slog.NewTextHandler(&logged, nil))))...))
	warnings, err := migrations.Warnings(t.Context(), pool, opts...)
	noError(t, err)
	assertEqual(t, "warnings", logged.String()+strings.Join(warnings, "\n"), "")
}

// A new table in the first schema would hide the keys from every claim, and a shared one would mix the tenants' keys.
func TestATableInALaterSchemaIsRefused(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA app")
	for _, path := range []string{`"$user", public`, "pg_catalog, PUBLIC, app", `"public",app`} {
		pool := openPool(t, withSetting(config, "search_path", path))
		assertNoWarning(t, pool)
		noError(t, checkSchema(t, pool, ""))
	}

	exec(t, admin, "CREATE SCHEMA AUTHORIZATION CURRENT_USER")
	for _, path := range []string{"app, public", `"$user", public`, "missing,public"} {
		pool := openPool(t, withSetting(config, "search_path", path))
		assertAmbiguous(t, pool, "public.idempotency_keys", "each other's responses")
		for _, method := range []string{"SQL", "Export"} {
			assertErrorContains(t, migrationMethods[method](t, openPool(t, withSetting(config, "search_path", path))), "ambiguous search path")
		}
		assertNoWarning(t, pool, migrations.WithTable("public.idempotency_keys"))
		noError(t, checkSchema(t, pool, "public.idempotency_keys"))
	}
	assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), "public")
}

// The search path of Supabase's default role begins with an entry that names no schema.
func TestSupabasesSearchPathIsNotATenants(t *testing.T) {
	t.Parallel()
	config, _ := installedInPublic(t)
	supabase := openPool(t, withSetting(config, "search_path", `"\$user", public, extensions`))
	assertNoWarning(t, supabase)
	assertNoWarning(t, supabase, migrations.WithSchemaPerTenant())

	assertAmbiguous(t, openPool(t, withSetting(config, "search_path", `"\$user", missing, public`)), `"missing", which does not exist`)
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

// The checks that have no such option must know that the tenant's table is meant to hide the one in public.
func TestATenantsTableMayHideOtherKeys(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for method, migrate := range migrationMethods {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			config, admin := installedInPublic(t)
			exec(t, admin, "CREATE SCHEMA acme")
			pool := openPool(t, withSetting(config, "search_path", "acme,public"))
			noError(t, migrate(t, pool, migrations.WithSchemaPerTenant()))
			assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), "acme public")
			noError(t, checkSchema(t, pool, ""))
			noError(t, migrations.Validate(t.Context(), pool))
		})
	}
}

func TestATenantMayNotUseTheInboxOfALaterSchema(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	noError(t, migrations.Up(t.Context(), admin, migrations.WithInbox()))
	exec(t, admin, "CREATE SCHEMA acme")
	pool := openPool(t, withSetting(config, "search_path", "acme,public"))
	perTenant := migrations.WithSchemaPerTenant()
	for _, err := range []error{migrations.Up(t.Context(), pool, perTenant), migrations.Validate(t.Context(), pool, perTenant), checkSchema(t, pool, "")} {
		assertErrorContains(t, err, "the inbox of schema public", "--inbox")
	}

	assertNoWarning(t, pool, perTenant, migrations.WithInbox())
	assertNoWarning(t, pool, perTenant)
	noError(t, checkSchema(t, pool, ""))
}

// The files of FS cannot tell a new tenant from an existing installation.
func TestATableThatHidesKeysIsRefused(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA app")
	pool := openPool(t, withSetting(config, "search_path", "app,public"))
	_, err := gooseProvider(t, pool, migrations.FS, "app.idempotency_goose_version").Up(t.Context())
	noError(t, err)
	assertAmbiguous(t, pool, "hides the keys in", "public.idempotency_keys")

	exec(t, admin, "DELETE FROM public.idempotency_keys")
	assertNoWarning(t, pool)

	exec(t, admin, insertKey, "ALTER TABLE public.idempotency_keys DROP COLUMN payload_digest") // Now it is the application's own table.
	assertNoWarning(t, pool)
}

func TestMigratingAnExistingTenantKeepsItsComment(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA acme")
	pool := openPool(t, withSetting(config, "search_path", "acme,public"))
	noError(t, migrations.Up(t.Context(), pool, migrations.WithTable("acme.idempotency_keys")))
	exec(t, pool, "COMMENT ON TABLE idempotency_keys IS 'Owned by billing.'")
	assertAmbiguous(t, pool, "hides the keys in")

	for range 2 {
		assertNoWarning(t, pool, migrations.WithSchemaPerTenant())
	}
	noError(t, checkSchema(t, pool, ""))
	comment := queryLines(t, pool, "SELECT obj_description('idempotency_keys'::regclass, 'pg_class')")
	assertEqual(t, "comment", comment, "Owned by billing. Has the idempotency keys of one tenant.")
}
