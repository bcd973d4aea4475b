package migrations

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// This file has PostgreSQL's parts of the file of ExportNew. They are shorter than searchPathGuard and protectionSQL,
// because that file creates its tables: they have no keys, no comment and no other owner.

// existingTablesGuard looks in the whole search path, because a new table would hide the keys of one in a later schema.
func (b *postgresBackend) existingTablesGuard(tables []store.Table) string {
	var conditions []string
	for _, table := range tables {
		name := store.QuoteLiteral(table.Quoted())
		if b.schemaPerTenant {
			name = "quote_ident(current_schema()) || '.' || " + name
		}
		conditions = append(conditions, "to_regclass("+name+") IS NOT NULL")
	}
	checks := fmt.Sprintf(existingTablesTemplate, strings.Join(conditions, " OR "))
	if b.table.Schema != "" {
		return gooseStatement("Fails if one of the tables already exists.", "DO $guard$ BEGIN\n"+checks+"END $guard$;\n")
	}
	return gooseStatement("Fails if one of the tables already exists, or if the server would skip the first schema of the search path.",
		"DO $guard$ DECLARE entry text; first_schema regnamespace; BEGIN\n"+checks+firstSchemaCheck+"END $guard$;\n")
}

const existingTablesTemplate = `  IF %s THEN
    RAISE EXCEPTION '` + existingTablesProblem + `'
      '` + existingTablesRemedy + ` '
      'If it is in a later schema of the search path: add (--schema-per-tenant) for tenants, or else specify that schema (--table).';
  END IF;
`

// firstSchemaCheck skips $user as the default paths of PostgreSQL and Supabase spell it. It is stricter than
// postgres.FirstSchemaSQL: another spelling fails, and so does a name with a comma.
const firstSchemaCheck = `  -- Default paths begin with $user, which need not exist. The space keeps a name such as 42 from being read as an OID.
  FOREACH entry IN ARRAY string_to_array(current_setting('search_path'), ',') LOOP
    first_schema := to_regnamespace(CASE WHEN trim(entry) IN ('"$user"', '$user') THEN quote_ident(current_user) ELSE ' ' || entry END);
    EXIT WHEN first_schema IS NOT NULL OR trim(entry) NOT IN ('"$user"', '$user', E'"\\$user"');
  END LOOP;
  IF first_schema IS NULL OR first_schema::text IS DISTINCT FROM quote_ident(current_schema()) THEN
    RAISE EXCEPTION 'The first schema of the search path (%) is missing or unusable, so tenants could share one table. '
      'Create it and grant USAGE on it, or remove it from the path. If its name has a comma: export without (--new).', trim(entry);
  END IF;
`

// newTablesProtection implements backend. Each partition has its own privileges.
func (b *postgresBackend) newTablesProtection(tables []store.Table) string {
	var names []string
	for _, table := range tables {
		names = append(names, table.Quoted())
	}
	for i := range b.partitions {
		names = append(names, b.partition(i).Quoted())
	}
	var lines []string
	for line := range slices.Chunk(names, 3) {
		lines = append(lines, strings.Join(line, ", "))
	}
	revoke := gooseStatement("Revokes the access that Supabase and Neon give to their HTTP API, whose clients could read responses and delete keys.",
		fmt.Sprintf(revokeTemplate, strings.Join(lines, ",\n      ")))
	if !b.schemaPerTenant {
		return revoke
	}
	return revoke + "-- Tells the library's checks that this table is meant to hide any other in the search path.\n" +
		"COMMENT ON TABLE " + b.table.Quoted() + " IS " + store.QuoteLiteral(postgres.TenantComment) + ";\n"
}

const revokeTemplate = `DO $protect$ DECLARE api_role name; BEGIN
  FOR api_role IN SELECT rolname FROM pg_roles WHERE rolname IN ('anon', 'anonymous', 'authenticated') AND rolname <> current_user LOOP
    EXECUTE 'REVOKE ALL ON %s FROM ' || quote_ident(api_role);
  END LOOP;
END $protect$;
`
