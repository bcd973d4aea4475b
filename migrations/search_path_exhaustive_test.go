//go:build exhaustive

package migrations_test

import (
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func TestEveryMethodCreatesATablePerTenant(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const longName = "Tenant 3f2b8c1e-7a44-4d0b-9c55-0e1f2a3b4c5d" // WithTable accepts neither its length nor its characters.
	for method, migrate := range migrationMethods {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			migrateTenants := func(config *pgx.ConnConfig, opts ...migrations.Option) {
				for _, schema := range []string{"a", `"` + longName + `"`} {
					pool := openPool(t, withSetting(config, "search_path", schema+",public"))
					exec(t, pool, "CREATE SCHEMA "+schema)
					noError(t, migrate(t, pool, opts...))
					noError(t, migrations.Validate(t.Context(), pool, migrations.WithSchemaPerTenant()))
					assertNoWarning(t, pool, opts...)
					exec(t, pool, insertKey) // This fails on a shared table.
				}
			}
			migrateTenants(emptyDatabase(t))
			migrateTenants(emptyDatabase(t), migrations.WithSchemaPerTenant())
			config, _ := installedInPublic(t)
			migrateTenants(config, migrations.WithSchemaPerTenant())
		})
	}
}
