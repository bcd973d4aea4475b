package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A table name without a schema is resolved through the search path. With the path "a, public" and a table in public, the
// database does not show what the application wants:
//
//   - If a is a tenant, it needs its own table. Otherwise it receives the responses of other tenants.
//   - If a is the application's only schema, it must keep the table. A new one would hide the keys from every claim.
//
// WithSchemaPerTenant selects the first meaning, and a schema in WithTable the second. Without either, Up keeps the
// existing table, goose files create a new one, and both results are reported.

// searchPath is how a connection resolves the name of the key table.
type searchPath struct {
	// first is the first schema that the path names. It differs from current if it is missing, or the role may not use it.
	first string

	// current is the schema that a new table is created in, or "" if there is none.
	current string

	// found is the schema of the table that claims use, or "" if there is none.
	found string

	// hidden is the next schema with a key table that the role can read, or "" if there is none.
	hidden string
}

// firstSchemaSQL is an expression for the first schema in the search path that could hold a tenant's tables. It skips
// the system's schemas, and "$user" unless the role has a schema, because the default path begins with that. It also skips
// "\$user", with which Supabase's default path begins. The cast to name truncates an entry as the server does.
const firstSchemaSQL = `coalesce((
  SELECT entry::text
  FROM pg_catalog.regexp_matches(pg_catalog.current_setting('search_path'), '"((?:[^"]|"")*)"|([^"[:space:],]+)', 'g')
         WITH ORDINALITY AS matched (parts, rank),
       LATERAL (SELECT coalesce(pg_catalog.replace(parts[1], '""', '"'), pg_catalog.lower(parts[2] COLLATE "C"))::name) AS parsed (named),
       LATERAL (SELECT CASE WHEN named <> '$user' THEN named
                ELSE (SELECT nspname FROM pg_catalog.pg_namespace WHERE nspname = current_user) END) AS resolved (entry)
  WHERE pg_catalog.left(entry, 3) <> 'pg_' AND entry <> E'\\$user'
  ORDER BY rank LIMIT 1), current_schema()::text, '')`

// searchPathQuery selects the first and the current schema, and the first two schemas with a table named $1.
const searchPathQuery = `
WITH tables AS (
  SELECT nspname::text AS schema,
         pg_catalog.has_table_privilege(c.oid, 'SELECT')
           AND EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attname = 'payload_digest') AS usable,
         row_number() OVER (ORDER BY pg_catalog.array_position(pg_catalog.current_schemas(true), nspname)) AS rank
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  WHERE relname = $1::text AND nspname = ANY (pg_catalog.current_schemas(true)))
SELECT ` + firstSchemaSQL + `, coalesce(current_schema()::text, ''),
       coalesce((SELECT schema FROM tables WHERE rank = 1), ''),
       coalesce((SELECT schema FROM tables WHERE rank > 1 AND usable ORDER BY rank LIMIT 1), '')`

func (b *postgresBackend) readSearchPath(ctx context.Context, db *sql.DB) (searchPath, error) {
	var path searchPath
	row := db.QueryRowContext(ctx, searchPathQuery, b.table.Name)
	if err := row.Scan(&path.first, &path.current, &path.found, &path.hidden); err != nil {
		return searchPath{}, fmt.Errorf("read the search path: %w", err)
	}
	return path, nil
}

// missingSchemaMessage has a placeholder for the first schema.
const missingSchemaMessage = "the search path begins with schema %q, which does not exist or which this role cannot use: " +
	"create it, and grant USAGE on it"

// resolveSchema qualifies the target's tables with a schema, so that no later statement depends on the search path. The
// path belongs to the connection, and behind a pooler each transaction may get a different connection.
func (b *postgresBackend) resolveSchema(ctx context.Context, db *sql.DB) error {
	if b.table.Schema != "" {
		return nil
	}
	path, err := b.readSearchPath(ctx, db)
	if err != nil {
		return err
	}
	schema := cmp.Or(path.found, path.current)
	if b.schemaPerTenant {
		if path.current != path.first {
			return schemaError(fmt.Sprintf(missingSchemaMessage, path.first))
		}
		schema = path.current
	}
	b.table.Schema = schema
	b.versionTable.Schema = cmp.Or(b.versionTable.Schema, schema)
	return nil
}

// locationWarning implements backend.
func (b *postgresBackend) locationWarning(ctx context.Context, db *sql.DB) (string, error) {
	if !b.ambiguousSchema {
		return "", nil
	}
	path, err := b.readSearchPath(ctx, db)
	if err != nil {
		return "", err
	}
	used := store.Table{Schema: path.found, Name: b.table.Name}
	if path.found != path.first {
		return fmt.Sprintf("ambiguous search path: it begins with schema %q, but the keys are in %q, so tenants that share this table "+
			"can receive each other's responses; %s; to keep this table, %s", path.first, used, perTenantHint, qualifyHint(used)), nil
	}
	if path.hidden == "" {
		return "", nil
	}

	hidden := store.Table{Schema: path.hidden, Name: b.table.Name}
	var hasKeys bool
	if err := db.QueryRowContext(ctx, "SELECT EXISTS (SELECT FROM "+hidden.Quoted()+")").Scan(&hasKeys); err != nil {
		return "", fmt.Errorf("check for keys in %q: %w", hidden, err)
	}
	if !hasKeys {
		return "", nil
	}
	return fmt.Sprintf("ambiguous search path: %q hides the keys in %q, so their events would be reprocessed; %s; to use those keys, %s",
		used, hidden, perTenantHint, qualifyHint(hidden)), nil
}

const perTenantHint = "for a table per tenant, use migrations.WithSchemaPerTenant (--schema-per-tenant)"

func qualifyHint(table store.Table) string {
	return fmt.Sprintf("specify %q in migrations.WithTable (--table) and Config.Table", table)
}

// missingSchemaGuardSQL returns the check of resolveSchema as SQL, for the start of the script.
func (b *postgresBackend) missingSchemaGuardSQL() string {
	if !b.schemaPerTenant || b.table.Schema != "" {
		return ""
	}
	return fmt.Sprintf(`DO $tenant$ DECLARE first_schema text := %s;
BEGIN IF first_schema IS DISTINCT FROM current_schema() THEN
  RAISE EXCEPTION %s, first_schema;
END IF; END $tenant$;
`, firstSchemaSQL, store.QuoteLiteral(fmt.Sprintf(missingSchemaMessage, "%")))
}

// hiddenKeysWarningSQL returns the second warning of locationWarning as SQL, for the script to run before it creates the
// table. The second condition is separate because it cannot be parsed without the table.
func (b *postgresBackend) hiddenKeysWarningSQL() string {
	if !b.ambiguousSchema {
		return ""
	}
	message := "the new table " + b.table.Name + " in schema % hides the keys in a later schema of the search path: " +
		`run "idempotency migrate validate" for the fix`
	return fmt.Sprintf(`DO $hidden$ BEGIN IF EXISTS (%s AND pg_catalog.has_table_privilege(c.oid, 'SELECT')) THEN
  IF EXISTS (SELECT FROM %s) THEN
    RAISE WARNING %s, current_schema();
  END IF;
END IF; END $hidden$;
`, b.inLaterSchemaQuery(), b.table.Quoted(), store.QuoteLiteral(message))
}

// sharedTableWarningSQL returns the first warning of locationWarning as SQL, for the end of the script.
func (b *postgresBackend) sharedTableWarningSQL() string {
	if b.table.Schema != "" {
		return ""
	}
	message := "schema % has no table " + b.table.Name + " of its own, so tenants can receive each other's responses: " +
		`run "idempotency migrate validate" for the fix`
	return fmt.Sprintf("DO $shared$ BEGIN IF EXISTS (%s) THEN\n  RAISE WARNING %s, current_schema();\nEND IF; END $shared$;\n",
		b.inLaterSchemaQuery(), store.QuoteLiteral(message))
}

func (b *postgresBackend) inboxLocationGuard() string {
	if b.table.Schema != "" {
		return ""
	}
	message := "the inbox must be in the schema of " + b.table.Name + ", which is not the first of the search path: " +
		"put that schema first, or specify it with migrations.WithTable (--table)"
	return "-- Fails if the table would not be in the schema of the idempotency keys.\n" +
		b.failIf("SELECT EXISTS ("+b.inLaterSchemaQuery()+")", message)
}

// inLaterSchemaQuery returns a query that has a row if the key table is found in a schema other than the current one.
func (b *postgresBackend) inLaterSchemaQuery() string {
	return "\n  SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace\n" +
		"  WHERE c.oid = " + regclass(b.table) + " AND nspname <> current_schema()"
}

// regclass returns an expression for the table that the search path selects, or NULL.
func regclass(table store.Table) string {
	return "pg_catalog.to_regclass(" + store.QuoteLiteral(table.Quoted()) + ")"
}

// regclassInFirstSchema is regclass, but looks only in the schema that a migration would create the table in.
func regclassInFirstSchema(table store.Table) string {
	if table.Schema != "" {
		return regclass(table)
	}
	return "pg_catalog.to_regclass(pg_catalog.quote_ident(current_schema()) || '.' || " + store.QuoteLiteral(table.Quoted()) + ")"
}
