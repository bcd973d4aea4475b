package postgres

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// visibility is what the current role can see of a table.
type visibility struct {
	exists bool

	// looksEmpty reports that row-level security hides every row, because no policy lets the role read. A role with a
	// policy may be meant to see only some rows.
	looksEmpty bool

	// role is quoted for use in SQL.
	role string
}

// visibilityOf reads only the system catalog.
func visibilityOf(ctx context.Context, q store.Querier, table store.Table) (visibility, error) {
	query := `WITH t AS (SELECT pg_catalog.to_regclass('` + table.Quoted() + `')::oid AS oid), ` + policyCTE + `
SELECT oid IS NOT NULL, (pg_catalog.row_security_active(oid) AND NOT EXISTS (SELECT FROM policy WHERE polpermissive)) IS TRUE,
  pg_catalog.quote_ident(current_user) FROM t`
	var v visibility
	err := forEachRow(ctx, q, scanInto(&v.exists, &v.looksEmpty, &v.role), query)
	return v, err
}
