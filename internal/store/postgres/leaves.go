package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// relationsCTE is a CTE for the table $1 and its partitions at every level, each with its kind. Unlike pg_partition_tree it
// takes no locks, so it works while another transaction holds the table for an ALTER.
const relationsCTE = `relations AS (
  SELECT c.oid, c.relkind FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1::text)
  UNION ALL
  SELECT c.oid, c.relkind FROM relations r
  JOIN pg_catalog.pg_inherits i ON i.inhparent = r.oid AND r.relkind = 'p' JOIN pg_catalog.pg_class c ON c.oid = i.inhrelid
)`

// leafRelation is a relation that rows are stored in: the table itself, or one of its partitions.
type leafRelation struct {
	name string // quoted and qualified

	// unreferenced is a condition, with AND before it, that no row of another table refers to the row, so that the
	// server lets it be deleted. It is "" where there is no such foreign key, or where this role may not look. OFFSET 0
	// keeps the planner from joining the tables, for which it would read all keys; so it looks for references to
	// expired ones alone.
	unreferenced string
}

// listLeaves lists the relations of a table, as the sweeper needs them. ctid is a place in one of them and not in the
// table: a sweep of a partitioned table by ctid would delete live keys that share a place with expired ones.
func listLeaves(ctx context.Context, q store.Querier, table store.Table) ([]leafRelation, error) {
	scan := func(rows *sql.Rows) (leafRelation, error) {
		var leaf leafRelation
		err := rows.Scan(&leaf.name, &leaf.unreferenced)
		return leaf, err
	}
	leaves, err := collectRows(ctx, q, scan, leavesQuery, table.Quoted())
	if err != nil {
		return nil, fmt.Errorf("list the table's relations: %w", err)
	}
	return leaves, nil
}

const leavesQuery = `
WITH RECURSIVE ` + relationsCTE + `,
leaf AS (
  SELECT c.oid, n.nspname, c.relname
  FROM relations r JOIN pg_catalog.pg_class c ON c.oid = r.oid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  WHERE r.relkind = 'r'
)
SELECT format('%I.%I', leaf.nspname, leaf.relname),
       coalesce((
         SELECT string_agg(format(' AND NOT EXISTS (SELECT FROM %I.%I AS referring WHERE %s OFFSET 0)', n.nspname, c.relname, (
           SELECT string_agg(format('referring.%I = %I.%I.%I', a.attname, leaf.nspname, leaf.relname, k.attname)
                    -- that of an index on the referring columns
                    || coalesce((SELECT format(' COLLATE %I.%I', ln.nspname, l.collname) FROM pg_catalog.pg_collation l
                                 JOIN pg_catalog.pg_namespace ln ON ln.oid = l.collnamespace WHERE l.oid = a.attcollation), ''), ' AND ')
           FROM unnest(f.conkey, f.confkey) AS pair (referring, referred)
           JOIN pg_catalog.pg_attribute a ON a.attrelid = f.conrelid AND a.attnum = pair.referring
           JOIN pg_catalog.pg_attribute k ON k.attrelid = f.confrelid AND k.attnum = pair.referred)), '' ORDER BY f.oid)
         FROM ` + blockingForeignKeys + `
         WHERE f.confrelid = leaf.oid AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')), '')
FROM leaf ORDER BY leaf.nspname, leaf.relname`

// blockingForeignKeys are the foreign keys that forbid to delete a row that is referred to, at once or by the end of the
// transaction. One that deletes the referring rows does so too, where others may refer to these in turn. A partition of
// a referring table has a copy of each of its foreign keys.
const blockingForeignKeys = `pg_catalog.pg_constraint f
  JOIN pg_catalog.pg_class c ON c.oid = f.conrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    AND f.contype = 'f' AND ` + isEnforced + ` AND NOT (c.relispartition AND f.conparentid <> 0) AND (f.confdeltype IN ('a', 'r', 'd')
      OR f.confdeltype = 'c' AND EXISTS (SELECT FROM pg_catalog.pg_constraint g WHERE g.contype = 'f' AND g.confrelid = f.conrelid))`
