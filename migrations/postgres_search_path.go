package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// This file applies the rules of postgres.CheckSearchPath to each way of migrating.

// missingSchemaMessage has a placeholder for the first schema.
const missingSchemaMessage = "the search path begins with schema %q, which does not exist or which this role cannot use: " +
	"create it, and grant USAGE on it"

// resolveSchema qualifies the target's tables with a schema, so that no later statement depends on the search path. The
// path belongs to the connection, and behind a pooler each transaction may get a different connection.
func (b *postgresBackend) resolveSchema(ctx context.Context, db *sql.DB) error {
	if b.table.Schema != "" {
		return nil
	}
	if err := b.checkSearchPath(ctx, db); err != nil {
		return err
	}
	var first, current string
	query := "SELECT " + postgres.FirstSchemaSQL + ", coalesce(current_schema()::text, '')"
	if err := db.QueryRowContext(ctx, query).Scan(&first, &current); err != nil {
		return fmt.Errorf("read the search path: %w", err)
	}
	skipsTenant := b.schemaPerTenant && current != first
	if skipsTenant || current == "" {
		return schemaError(fmt.Sprintf(missingSchemaMessage, first))
	}
	b.table.Schema = first
	b.versionTable.Schema = cmp.Or(b.versionTable.Schema, first)
	return nil
}

// checkSearchPath implements backend.
func (b *postgresBackend) checkSearchPath(ctx context.Context, db *sql.DB) error {
	if b.schemaPerTenant {
		return nil
	}
	return postgres.CheckSearchPath(ctx, db, b.table)
}

// checkSharedInbox implements backend.
func (b *postgresBackend) checkSharedInbox(ctx context.Context, db *sql.DB) error {
	if !b.schemaPerTenant {
		return nil
	}
	return postgres.CheckSharedInbox(ctx, db, store.Table{Name: b.table.Name}) // That is the name which the plugin uses.
}

// searchPathGuard returns the checks of resolveSchema as SQL.
func (b *postgresBackend) searchPathGuard() string {
	if !b.schemaPerTenant {
		return b.ambiguityGuard()
	}
	message := store.QuoteLiteral(fmt.Sprintf(missingSchemaMessage, "%"))
	return gooseStatement("Fails if the tenant's schema does not exist.", fmt.Sprintf(missingSchemaTemplate, postgres.FirstSchemaSQL, message))
}

func (b *postgresBackend) ambiguityGuard() string {
	if b.table.Schema != "" {
		return ""
	}
	return gooseStatement("Fails if the search path selects a table that tenants may share, or one that hides the keys of another.",
		fmt.Sprintf(ambiguityTemplate, postgres.AmbiguityQuery(b.table)))
}

const missingSchemaTemplate = `DO $tenant$ DECLARE first_schema text := %s;
BEGIN IF first_schema IS DISTINCT FROM current_schema() THEN
  RAISE EXCEPTION %s, first_schema;
END IF; END $tenant$;
`

const ambiguityTemplate = `DO $path$ DECLARE ambiguity record; applies boolean; BEGIN FOR ambiguity IN
%s
LOOP
  EXECUTE 'SELECT EXISTS (SELECT' || coalesce(' FROM ' || ambiguity.unless_empty, '') || ')' INTO applies;
  IF applies THEN
    RAISE EXCEPTION USING MESSAGE = ambiguity.problem;
  END IF;
END LOOP; END $path$;
`

// tenantMarkSQL returns the statements that record the option WithSchemaPerTenant in the table's comment, or "" without it. They
// fail if goose has skipped the tenant's first file, because it found the version table of a later schema.
func (b *postgresBackend) tenantMarkSQL() string {
	if !b.schemaPerTenant {
		return ""
	}
	const format = `DO $mark$ DECLARE keys regclass := %s; BEGIN
IF NOT %s
  AND pg_catalog.pg_has_role((SELECT relowner FROM pg_catalog.pg_class WHERE oid = keys), 'USAGE') THEN
  EXECUTE format('COMMENT ON TABLE %%s IS %%L', keys, concat_ws(' ', pg_catalog.obj_description(keys, 'pg_class'), %s));
END IF; END $mark$;
`
	return gooseStatement("Tells the library's checks that this table is meant to hide any other in the search path.",
		fmt.Sprintf(format, regclassInFirstSchema(b.table), postgres.IsTenantTableSQL(b.table), store.QuoteLiteral(postgres.TenantComment))) +
		b.ambiguityGuard()
}

// gooseStatement returns a statement that contains semicolons, with its comment and the annotations that goose needs.
func gooseStatement(comment, statement string) string {
	return "-- " + comment + "\n-- +goose StatementBegin\n" + statement + "-- +goose StatementEnd\n\n"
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
