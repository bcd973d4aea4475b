package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// missingIndexesQuery counts an invalid index, which an interrupted build leaves behind, as missing, and drops it
// first. It lets the server name the indexes of partitions.
const missingIndexesQuery = `
WITH RECURSIVE ` + relationsCTE + `,
wanted (name, method, first, condition, definition) AS (VALUES
  ('_claimed_at', 'brin', 'claimed_at', NULL, 'USING brin (claimed_at) WITH (autosummarize = on)'),
  ('_expires_at', 'btree', 'expires_at', NULL, '(expires_at, claimed_at)'),
  ('_incomplete', 'btree', 'claimed_at', '(completed_at IS NULL)', '(claimed_at) WHERE completed_at IS NULL')
),
existing AS (
  SELECT x.indrelid, w.name, i.relname, x.indisvalid
  FROM pg_catalog.pg_index x JOIN pg_catalog.pg_class i ON i.oid = x.indexrelid JOIN pg_catalog.pg_am m ON m.oid = i.relam
  JOIN pg_catalog.pg_attribute a ON a.attrelid = x.indrelid AND a.attnum = x.indkey[0]
  JOIN wanted w ON w.method = m.amname AND w.first = a.attname
    AND w.condition IS NOT DISTINCT FROM pg_catalog.pg_get_expr(x.indpred, x.indrelid)
),
missing AS (
  SELECT c.oid, n.nspname, c.relname, c.relispartition, w.name, w.definition
  FROM relations r JOIN pg_catalog.pg_class c ON c.oid = r.oid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace CROSS JOIN wanted w
  WHERE r.relkind = 'r' AND NOT EXISTS (SELECT FROM existing e WHERE e.indrelid = c.oid AND e.name = w.name AND e.indisvalid)
)
SELECT format('DROP INDEX CONCURRENTLY %I.%I', m.nspname, e.relname) AS statement, 1 AS step
FROM missing m JOIN existing e ON e.indrelid = m.oid AND e.name = m.name
UNION ALL
SELECT format('CREATE INDEX CONCURRENTLY %sON %I.%I %s',
  CASE WHEN NOT relispartition THEN quote_ident($2::text || name) || ' ' END, nspname, relname, definition), 2 FROM missing
ORDER BY step, statement`

// MissingIndexes returns the statements that create the indexes which the library uses and the table or its partitions
// lack. The names of the indexes begin with namePrefix.
func MissingIndexes(ctx context.Context, q store.Querier, table store.Table, namePrefix string) ([]string, error) {
	scan := func(rows *sql.Rows) (string, error) {
		var statement string
		var step int
		err := rows.Scan(&statement, &step)
		return statement, err
	}
	statements, err := collectRows(ctx, q, scan, missingIndexesQuery, table.Quoted(), namePrefix)
	if err != nil {
		return nil, fmt.Errorf("read the table's indexes: %w", err)
	}
	return statements, nil
}
