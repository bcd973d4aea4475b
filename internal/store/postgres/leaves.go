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

// leafRelation is a relation that stores rows: the table itself, or one of its partitions.
type leafRelation struct {
	// name is quoted and schema-qualified.
	name string

	// unreferenced is a condition, starting with AND, that no row of another table refers to the row and prevents its
	// deletion. It is empty if there is no such foreign key, or if the role may not read the referring table. Its
	// OFFSET 0 prevents a join, which would read all keys, so that references are checked only for expired ones.
	unreferenced string

	// distributed means that Citus keeps the rows in shards.
	distributed bool
}

// listLeaves returns the relations that a sweep visits. A ctid is unique only within one of them, so deleting from a
// partitioned table by ctid would also delete live keys in other partitions.
func listLeaves(ctx context.Context, q store.Querier, table store.Table) ([]leafRelation, error) {
	distributed, err := isDistributed(ctx, q, table)
	if err != nil {
		return nil, err
	}
	if distributed {
		return []leafRelation{{name: table.Quoted(), distributed: true}}, nil
	}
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

// blockingForeignKeys selects the foreign keys that prevent deleting a referenced row, immediately or at the end of the
// transaction. That includes a cascading one if its rows may be referenced in turn. It skips the copies of a foreign
// key on the partitions of the referring table.
const blockingForeignKeys = `pg_catalog.pg_constraint f
  JOIN pg_catalog.pg_class c ON c.oid = f.conrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    AND f.contype = 'f' AND ` + isEnforced + ` AND NOT (c.relispartition AND f.conparentid <> 0) AND (f.confdeltype IN ('a', 'r', 'd')
      OR f.confdeltype = 'c' AND EXISTS (SELECT FROM pg_catalog.pg_constraint g WHERE g.contype = 'f' AND g.confrelid = f.conrelid))`
