package migrations_test

import (
	"crypto/rand"
	"database/sql"
	"maps"
	"os"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// tablesOpenTo lists the tables that any of the roles may use.
func tablesOpenTo(t *testing.T, pool *sql.DB, roles ...string) string {
	t.Helper()
	return queryLines(t, pool, `SELECT DISTINCT relname::text FROM pg_class c, unnest('{`+strings.Join(roles, ",")+`}'::name[]) AS grantee
WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p') AND relname <> 'goose_db_version'
  AND (has_table_privilege(grantee, c.oid, 'DELETE, TRUNCATE') OR has_any_column_privilege(grantee, c.oid, 'SELECT, INSERT, UPDATE'))
ORDER BY 1`)
}

func assertOnlyOrdersAreExposed(t *testing.T, pool *sql.DB) {
	t.Helper()
	assertEqual(t, "tables of the API", tablesOpenTo(t, pool, "anon", "anonymous", "authenticated"), "orders")
}

// likeSupabase returns a database with one table of the application.
func likeSupabase(t *testing.T) *sql.DB {
	t.Helper()
	pool := openPool(t, emptyDatabase(t))
	exec(t, pool, testpg.LikeSupabase, "CREATE TABLE orders (id int)")
	return pool
}

func TestEveryMethodRevokesTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	methods := maps.Clone(migrationMethods)
	methods["ExportNew"] = applySingleFile
	for method, migrate := range methods {
		for layout, opts := range map[string][]migrations.Option{
			"default": nil,
			"custom":  {migrations.WithTable("public.seen"), migrations.WithVersionTable("versions"), migrations.WithPartitions(2), migrations.WithInbox()},
		} {
			t.Run(method+"/"+layout, func(t *testing.T) {
				t.Parallel()
				pool := likeSupabase(t)
				noError(t, migrate(t, pool, opts...))
				assertOnlyOrdersAreExposed(t, pool)
				all := queryLines(t, pool, "SELECT tablename::text FROM pg_tables WHERE schemaname = 'public' AND tablename <> 'goose_db_version' ORDER BY 1")
				assertEqual(t, "tables of another role", tablesOpenTo(t, pool, "service_role"), all)
			})
		}
	}
}

func TestEmbeddedFilesRevokeTheAccessOfAnAPIToEarlierTables(t *testing.T) {
	t.Parallel()
	pool := likeSupabase(t)
	provider := gooseProvider(t, pool, migrations.FS, migrations.DefaultVersionTable)
	_, err := provider.UpTo(t.Context(), 3)
	noError(t, err)
	exec(t, pool, insertKey, "CREATE TABLE idempotency_keys_inbox (note text)") // That table is the application's own.

	_, err = provider.Up(t.Context())
	noError(t, err)
	assertEqual(t, "tables of the API", tablesOpenTo(t, pool, "anon", "anonymous", "authenticated"), "idempotency_keys_inbox\norders")
	assertEqual(t, "keys", queryLines(t, pool, "SELECT event_id FROM idempotency_keys"), "e")
}

func TestAnInboxThatIsAddedLaterIsPrivate(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, method := range []string{"Up", "SQL"} {
		pool := likeSupabase(t)
		noError(t, migrationMethods[method](t, pool))
		noError(t, migrationMethods[method](t, pool, migrations.WithInbox()))
		assertOnlyOrdersAreExposed(t, pool)
	}

	pool := likeSupabase(t)
	dir := t.TempDir()
	for _, opts := range [][]migrations.Option{nil, {migrations.WithInbox()}} {
		_, err := migrations.Export(dir, opts...)
		noError(t, err)
		_, err = gooseProvider(t, pool, os.DirFS(dir), "goose_db_version").Up(t.Context())
		noError(t, err)
	}
	assertOnlyOrdersAreExposed(t, pool)
}

func TestLaterGrantsAreRevokedByTheNextRun(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, method := range []string{"Up", "SQL"} {
		pool := likeSupabase(t)
		noError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
		exec(t, pool, "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon", "GRANT SELECT (response_body) ON idempotency_keys TO authenticated")
		noError(t, migrationMethods[method](t, pool)) // The inbox is covered without its option.
		assertOnlyOrdersAreExposed(t, pool)
	}
}

// PostgreSQL only warns if a role revokes what it has not granted.
func TestUpFailsIfItCannotRevokeTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	config, owner := installedInPublic(t)
	role := "app_" + strings.ToLower(rand.Text())
	exec(t, owner, testpg.LikeSupabase, "CREATE ROLE "+role, "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon, "+role)
	t.Cleanup(func() { exec(t, owner, "DROP OWNED BY "+role, "DROP ROLE "+role) })
	application := openPool(t, withSetting(config, "role", role))
	assertErrorContains(t, migrations.Up(t.Context(), application), "the role anon of an HTTP API", "only its owner can revoke")

	noError(t, migrations.Up(t.Context(), owner))
	noError(t, migrations.Up(t.Context(), application))
}

// restoreDump has the effect of a restore under Supabase's default privileges, which apply to each table that it creates.
const restoreDump = "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon, anonymous, authenticated"

func TestWarningsRepairTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	for layout, opts := range map[string][]migrations.Option{
		"default":    nil,
		"tenant":     {migrations.WithSchemaPerTenant()},
		"other name": {migrations.WithTable("seen")},
		"custom":     {migrations.WithTable("public.seen"), migrations.WithVersionTable("versions"), migrations.WithPartitions(2)},
	} {
		t.Run(layout, func(t *testing.T) {
			t.Parallel()
			pool := likeSupabase(t)
			noError(t, migrations.Up(t.Context(), pool, append(opts, migrations.WithInbox())...))
			assertNoWarning(t, pool, opts...)

			exec(t, pool, restoreDump)
			noError(t, migrations.Validate(t.Context(), pool, opts...)) // An application may call it at startup.
			exec(t, pool, revokeStatements(t, pool, opts...))           // The inbox is covered without its option.
			assertOnlyOrdersAreExposed(t, pool)
			assertNoWarning(t, pool, opts...)
		})
	}
}

// revokeStatements returns the SQL in the only warning.
func revokeStatements(t *testing.T, pool *sql.DB, opts ...migrations.Option) string {
	t.Helper()
	warnings, err := migrations.Warnings(t.Context(), pool, opts...)
	noError(t, err)
	if len(warnings) != 1 || !strings.Contains(warnings[0], "REVOKE") {
		t.Fatalf("got the warnings %q, want one with REVOKE", warnings)
	}
	return warnings[0][strings.Index(warnings[0], "REVOKE"):strings.LastIndex(warnings[0], ";")]
}

func TestWarningsBeforeTheMigrationOfPrivileges(t *testing.T) {
	t.Parallel()
	pool := likeSupabase(t)
	provider := gooseProvider(t, pool, migrations.FS, migrations.DefaultVersionTable)
	_, err := provider.UpTo(t.Context(), 1)
	noError(t, err)
	_, err = migrations.Warnings(t.Context(), pool)
	assertErrorContains(t, err, "idempotency migrate up")

	_, err = provider.UpTo(t.Context(), 3)
	noError(t, err)
	exec(t, pool, revokeStatements(t, pool))
	assertNoWarning(t, pool)
}

func TestWarningsNeedNoPrivilegesToFindTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	owner := openPool(t, config)
	role := "app_" + strings.ToLower(rand.Text())
	exec(t, owner, testpg.LikeSupabase, "CREATE ROLE "+role, "CREATE SCHEMA admin")
	t.Cleanup(func() { exec(t, owner, "DROP ROLE "+role) })
	elsewhere := migrations.WithVersionTable("admin.versions")
	noError(t, migrations.Up(t.Context(), owner, elsewhere))
	exec(t, owner, "GRANT DELETE ON admin.versions TO anon")

	application := openPool(t, withSetting(config, "role", role))
	assertEqual(t, "statements", revokeStatements(t, application, elsewhere), "REVOKE ALL ON admin.versions FROM anon")
}
