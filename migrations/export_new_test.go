package migrations_test

import (
	"crypto/rand"
	"database/sql"
	"os"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func singleFile(t *testing.T, opts ...migrations.Option) string {
	t.Helper()
	written, err := migrations.ExportNew(t.TempDir(), opts...)
	noError(t, err)
	text, err := os.ReadFile(written[0])
	noError(t, err)
	return string(text)
}

func applySingleFile(t *testing.T, pool *sql.DB, opts ...migrations.Option) error {
	t.Helper()
	dir := t.TempDir()
	_, err := migrations.ExportNew(dir, opts...)
	noError(t, err)
	_, err = gooseProvider(t, pool, os.DirFS(dir), "public.goose_db_version").Up(t.Context())
	return err
}

// It is the first file that a user commits, and that a colleague reviews.
func TestSingleFileIsShortAndHasNoParser(t *testing.T) {
	t.Parallel()
	const maxLines = 80
	for _, dialect := range []string{"postgres", "mysql", "sqlite"} {
		if lines := strings.Count(singleFile(t, migrations.WithDialect(dialect)), "\n"); lines > maxLines {
			t.Errorf("%s: got %d lines, want at most %d", dialect, lines, maxLines)
		}
	}
	for name, opts := range map[string][]migrations.Option{
		"default":           nil,
		"schema per tenant": {migrations.WithSchemaPerTenant(), migrations.WithInbox(), migrations.WithPartitions(2)},
		"custom table":      {migrations.WithTable("app.seen")},
	} {
		if strings.Contains(singleFile(t, opts...), "regexp") {
			t.Errorf("%s: the file has a regular expression", name)
		}
	}
}

// newMigratingRole creates a role that may create tables in public, and returns its name, which needs quotes.
func newMigratingRole(t *testing.T, admin *sql.DB) string {
	t.Helper()
	role := "Role." + rand.Text()
	exec(t, admin, `CREATE ROLE "`+role+`"`, `GRANT ALL ON SCHEMA public TO "`+role+`"`)
	t.Cleanup(func() { exec(t, admin, `DROP OWNED BY "`+role+`"`, `DROP ROLE "`+role+`"`) })
	return role
}

// The server skips a schema that is missing or lacks USAGE, so a tenant would get its table in a shared schema.
func TestSingleFileUsesOnlyTheFirstSchemaOfTheSearchPath(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	admin := openPool(t, config)
	role := newMigratingRole(t, admin)
	withRole := strings.NewReplacer("{role}", role)
	exec(t, admin, withRole.Replace(`CREATE SCHEMA forbidden; CREATE SCHEMA app AUTHORIZATION "{role}";
CREATE SCHEMA "Acme" AUTHORIZATION "{role}"; CREATE SCHEMA "42" AUTHORIZATION "{role}"`))
	const (
		rejected      = ""
		ownSchema     = `CREATE SCHEMA AUTHORIZATION "{role}"`
		withoutUsage  = `CREATE SCHEMA "{role}"`
		supabasesPath = `"\$user", public, extensions`
	)
	for _, c := range []struct{ setup, path, wantSchema string }{
		{"", `"$user", public`, "public"},
		{"", `$user,public`, "public"},
		{"", supabasesPath, "public"},
		{"", `APP,missing,public`, "app"},
		{"", `"$user", "Acme", public`, "Acme"},
		{"", `42,public`, "42"},
		{ownSchema, `"$user", public`, role},
		{ownSchema, `$user`, role},
		{ownSchema, supabasesPath, "public"},
		{withoutUsage, `"$user", public`, rejected},
		{withoutUsage, `$user,public`, rejected},
		{"", `missing`, rejected},
		{"", `missing, public`, rejected},
		{"", `"\$user", missing, public`, rejected},
		{"", `"a$user", public`, rejected},
		{"", `forbidden, public`, rejected},
		{"", `Acme, public`, rejected},
		{"", `2200,public`, rejected}, // That is the OID of public.
		{"", `pg_temp, public`, rejected},
	} {
		for _, opts := range [][]migrations.Option{nil, {migrations.WithSchemaPerTenant()}} {
			t.Run(c.path, func(t *testing.T) {
				exec(t, admin, withRole.Replace(c.setup))
				pool := openPool(t, withSetting(withSetting(config, "role", role), "search_path", c.path))
				defer exec(t, admin, withRole.Replace(`DROP SCHEMA IF EXISTS "{role}"`))
				defer exec(t, pool, "DROP TABLE IF EXISTS idempotency_keys, idempotency_keys_failures, public.goose_db_version")
				err := applySingleFile(t, pool, opts...)
				if c.wantSchema == rejected {
					assertErrorContains(t, err, "The first schema of the search path", "grant USAGE")
				} else {
					noError(t, err)
					assertEqual(t, "tables", queryLines(t, admin, schemasWithKeyTable), c.wantSchema)
				}
			})
		}
	}
}

// The checks that have no such option must know that the tenant's table is meant to hide the one in public.
func TestSingleFileMarksATenantsTable(t *testing.T) {
	t.Parallel()
	config, admin := installedInPublic(t)
	exec(t, admin, "CREATE SCHEMA acme")
	pool := openPool(t, withSetting(config, "search_path", "acme,public"))
	noError(t, applySingleFile(t, pool, migrations.WithSchemaPerTenant()))
	noError(t, checkSchema(t, pool, ""))
}

func TestSingleFileKeepsThePrivilegesOfItsOwner(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	exec(t, openPool(t, config), testpg.LikeSupabase, "GRANT ALL ON SCHEMA public TO authenticated")
	owner := openPool(t, withSetting(config, "role", "authenticated"))
	noError(t, applySingleFile(t, owner))
	exec(t, owner, insertKey)
}
