package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A table name without a schema is resolved through the search path. With the path "a, public" and a table in public, the
// database does not show what the application wants:
//
//   - If a is a tenant, it needs its own table. Otherwise it receives the responses of other tenants.
//   - If a is the application's only schema, it must keep the table. A new one would hide the keys from every claim.
//
// migrations.WithSchemaPerTenant selects the first meaning, and a schema in the name the second. Without either, the
// migrations and the checks of the schema fail.

// TenantComment marks a table that was migrated with migrations.WithSchemaPerTenant, for the checks that have no such option.
const TenantComment = "Has the idempotency keys of one tenant."

// FirstSchemaSQL is an expression for the first schema in the search path that could hold a tenant's tables. It differs from
// current_schema() if it is missing, or the role may not use it.
//
// It skips the system's schemas, and "$user" unless the role has a schema, because the default path begins with that. It also
// skips "\$user", with which Supabase's default path begins. The cast to name truncates an entry as the server does.
const FirstSchemaSQL = `coalesce((
  SELECT entry::text
  FROM pg_catalog.regexp_matches(pg_catalog.current_setting('search_path'), '"((?:[^"]|"")*)"|([^"[:space:],]+)', 'g')
         WITH ORDINALITY AS matched (parts, rank),
       LATERAL (SELECT coalesce(pg_catalog.replace(parts[1], '""', '"'), pg_catalog.lower(parts[2] COLLATE "C"))::name) AS parsed (named),
       LATERAL (SELECT CASE WHEN named <> '$user' THEN named
                ELSE (SELECT nspname FROM pg_catalog.pg_namespace WHERE nspname = current_user) END) AS resolved (entry)
  WHERE pg_catalog.left(entry, 3) <> 'pg_' AND entry <> E'\\$user'
  ORDER BY rank LIMIT 1), current_schema()::text, '')`

// AmbiguityQuery returns a query that has a row if the search path may select the wrong table for a name without a schema. Its
// column "problem" is the message. Unless its column "unless_empty" is NULL, that applies only if the table in it has a key.
func AmbiguityQuery(table store.Table) string {
	const (
		perTenant = "migrate as the owner with migrations.WithSchemaPerTenant (--schema-per-tenant)"
		options   = " in Config.Table and migrations.WithTable (--table); see docs/reference/schema.md#the-search-path"

		shared = `ambiguous search path: it begins with schema "%1$s"%4$s, but the keys would be in "%2$s.%3$s", ` +
			"so tenants could receive each other's responses; for a table per tenant, " + perTenant +
			`, and copy the tenant's keys to it; otherwise specify "%2$s.%3$s"` + options
		hidden = `ambiguous search path: "%1$s.%3$s" hides the keys in "%2$s.%3$s", so their events would be reprocessed; ` +
			"for a table per tenant, " + perTenant + "; otherwise put all keys in one of those tables, and specify that one" + options
	)
	name := store.QuoteLiteral(table.Name)
	return `WITH tables AS (
  SELECT c.oid, nspname::text AS schema,
         row_number() OVER (ORDER BY pg_catalog.array_position(pg_catalog.current_schemas(false), nspname)) AS rank
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  WHERE relname = ` + name + ` AND nspname = ANY (pg_catalog.current_schemas(false))),
path AS (
  SELECT ` + FirstSchemaSQL + ` AS first,
  coalesce((SELECT schema FROM tables WHERE rank = 1), current_schema()::text) AS used)
SELECT format(` + store.QuoteLiteral(shared) + `, first, used, ` + name + `,
  CASE WHEN first <> ALL (pg_catalog.current_schemas(false)) THEN ', which does not exist or on which this role lacks USAGE' END
) AS problem, NULL AS unless_empty
FROM path WHERE first <> used
UNION ALL
SELECT format(` + store.QuoteLiteral(hidden) + `, first, schema, ` + name + `), oid::regclass::text
FROM path, tables WHERE first = used AND rank > 1 AND pg_catalog.has_table_privilege(oid, 'SELECT')
  AND EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = oid AND attname = 'payload_digest')
  AND NOT ` + IsTenantTableSQL(table)
}

// IsTenantTableSQL returns the condition that a table has the [TenantComment].
func IsTenantTableSQL(table store.Table) string {
	return "coalesce(pg_catalog.strpos(pg_catalog.obj_description(" + regclass(table) + ", 'pg_class'), '" + TenantComment + "') > 0, false)"
}

// ambiguityError describes a search path that may select the wrong table.
type ambiguityError string

func (e ambiguityError) Error() string { return string(e) }
func (ambiguityError) Unwrap() error   { return store.ErrSchema }

// CheckSearchPath returns an error that wraps [store.ErrSchema] if the table, or the place for a new one, is not in the first
// schema of the search path, or if it hides the keys of a later table that the role can read.
func CheckSearchPath(ctx context.Context, q store.Querier, table store.Table) error {
	if table.Schema != "" {
		return nil
	}
	type ambiguity struct {
		problem     string
		unlessEmpty sql.NullString
	}
	scan := func(rows *sql.Rows) (a ambiguity, err error) {
		err = rows.Scan(&a.problem, &a.unlessEmpty)
		return a, err
	}
	ambiguities, err := collectRows(ctx, q, scan, AmbiguityQuery(table))
	if err != nil {
		return fmt.Errorf("read the search path: %w", err)
	}
	for _, a := range ambiguities {
		applies := true
		if a.unlessEmpty.Valid {
			if err := forEachRow(ctx, q, scanInto(&applies), "SELECT EXISTS (SELECT FROM "+a.unlessEmpty.String+")"); err != nil {
				return fmt.Errorf("check for keys in %s: %w", a.unlessEmpty.String, err)
			}
		}
		if applies {
			return ambiguityError(a.problem)
		}
	}
	return nil
}

// sharedInboxQuery selects the schema of the inbox $2, if the search path finds that beside other keys than the table $1.
const sharedInboxQuery = `SELECT inbox.relnamespace::regnamespace::text
FROM pg_catalog.pg_class inbox JOIN pg_catalog.pg_class keys USING (relnamespace)
WHERE inbox.oid = pg_catalog.to_regclass(pg_catalog.quote_ident($2::text))
  AND EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = inbox.oid AND attname = 'body_hash')
  AND keys.relname = $1::text AND keys.oid <> pg_catalog.to_regclass(pg_catalog.quote_ident($1::text))`

// CheckSharedInbox returns an error that wraps [store.ErrSchema] if a tenant has its own keys, but would process and discard the
// messages of a later schema.
func CheckSharedInbox(ctx context.Context, q store.Querier, table store.Table) error {
	if table.Schema != "" {
		return nil
	}
	var schema string
	if err := forEachRow(ctx, q, scanInto(&schema), sharedInboxQuery, table.Name, table.Inbox().Name); err != nil {
		return fmt.Errorf("read the search path: %w", err)
	}
	if schema == "" {
		return nil
	}
	return ambiguityError("ambiguous search path: it selects the inbox of schema " + schema + ", whose messages belong to other keys; " +
		"give this tenant its own, with migrations.WithSchemaPerTenant and WithInbox (--schema-per-tenant --inbox)")
}

// initialSchemasQuery selects the schemas of the search path with which the session began, in order.
const initialSchemasQuery = `
  SELECT n.oid
  FROM pg_catalog.pg_settings s,
    regexp_matches(s.reset_val, '"((?:[^"]|"")*)"|([^,"[:space:]]+)', 'g') WITH ORDINALITY AS entry (groups, place),
    coalesce(replace(entry.groups[1], '""', '"'), lower(entry.groups[2] COLLATE "C")) AS unquoted,
    pg_catalog.pg_namespace n
  WHERE s.name = 'search_path' AND n.nspname = coalesce(nullif(unquoted, '$user')::name, current_user)
  GROUP BY n.oid ORDER BY min(entry.place)`

// movedTableQuery has a row if the name $1 no longer refers to the table that a new connection finds.
const movedTableQuery = `SELECT FROM pg_catalog.to_regclass(pg_catalog.quote_ident($1::text)) AS found WHERE found::oid IS DISTINCT FROM (
SELECT c.oid FROM unnest(ARRAY(` + initialSchemasQuery + `)) WITH ORDINALITY AS initial (schema, place)
JOIN pg_catalog.pg_class c ON c.relnamespace = schema AND c.relname = $1::text
WHERE pg_catalog.has_schema_privilege(schema, 'USAGE') ORDER BY place LIMIT 1)`

const reasonLeftoverPath = "an earlier statement or a connection hook has left a search_path on this connection that selects " +
	"different idempotency keys; include the schema in Config.Table: see docs/reference/tenants.md#switching-tenants-on-one-pool"

// checkLeftoverPath keeps a call on a pool from using the table of the connection's previous user. On a single connection, the
// application has chosen the path.
func (t *standaloneTx) checkLeftoverPath() error {
	if _, isPool := gormconn.Unwrap(t.pool).(*sql.DB); !isPool || !t.store.session.leavesSearchPath.Load() {
		return nil
	}
	isMoved, err := t.hasRow("check the search path", movedTableQuery, t.store.table.Name)
	if err != nil || !isMoved {
		return err
	}
	return store.Unsupported(reasonLeftoverPath)
}
