package postgres

import (
	"context"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Every role may execute the built-in functions by default, but shared servers often revoke some of them.

// deliveryFunctions are called by Statements.Claim and Statements.Lookup, so no role can process events without them.
var deliveryFunctions = []string{
	"pg_try_advisory_xact_lock(bigint)",
	"hashtextextended(text, bigint)",
	"statement_timestamp()",
	"timestamptz_send(timestamptz)",
	"encode(bytea, text)",
	"convert_to(text, name)",
	"current_setting(text)",
}

// grantQuery returns the statement that lets the role execute the functions in $2, or "" if it already may. A role that
// may not insert keys is an operator's, and needs none of them.
const grantQuery = `
SELECT coalesce('GRANT EXECUTE ON FUNCTION ' || string_agg(signature, ', ') || ' TO ' || quote_ident(current_user), '')
FROM unnest(string_to_array($2::text, ';')) AS signature
WHERE NOT pg_catalog.has_function_privilege('pg_catalog.' || signature, 'EXECUTE')
  AND pg_catalog.has_any_column_privilege(pg_catalog.to_regclass($1::text), 'INSERT')`

func missingGrant(ctx context.Context, q store.Querier, table store.Table, functions []string) (string, error) {
	var grant string
	if err := forEachRow(ctx, q, scanInto(&grant), grantQuery, table.Quoted(), strings.Join(functions, ";")); err != nil {
		return "", fmt.Errorf("read the role's privileges: %w", err)
	}
	return grant, nil
}

// tableGrantQuery returns the remedy for a role that may not use the table $1, or no row if it may. A role that may only read the
// table is an operator's.
const tableGrantQuery = `
SELECT CASE WHEN current_user IN ` + apiRoles + ` THEN 'connect as a role that no HTTP API uses'
  ELSE format('as its owner, run GRANT SELECT, INSERT, UPDATE, DELETE ON %s TO %I', t, current_user) END
FROM pg_catalog.to_regclass($1::text) AS t
WHERE NOT pg_catalog.has_any_column_privilege(t, 'SELECT')
  OR pg_catalog.has_any_column_privilege(t, 'INSERT') AND NOT pg_catalog.has_any_column_privilege(t, 'UPDATE')`

// checkDeliveryPrivileges returns a *store.PrivilegeError if the role's deliveries would fail. It is not part of
// [CheckSchema], because the role that runs or validates the migrations needs none of these privileges.
func checkDeliveryPrivileges(ctx context.Context, q store.Querier, table store.Table) error {
	var remedy string
	if err := forEachRow(ctx, q, scanInto(&remedy), tableGrantQuery, table.Quoted()); err != nil {
		return fmt.Errorf("read the role's privileges: %w", err)
	}
	if remedy != "" {
		return &store.PrivilegeError{Problem: "the role lacks a privilege on the table: " + remedy}
	}
	grant, err := missingGrant(ctx, q, table, deliveryFunctions)
	if err != nil || grant == "" {
		return err
	}
	return &store.PrivilegeError{Problem: "the role may not execute a function that deliveries need: as a superuser, run " + grant}
}
