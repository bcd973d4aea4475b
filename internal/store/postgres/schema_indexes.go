package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// uniqueIndex is a unique index, or the index of an exclusion constraint.
type uniqueIndex struct {
	name string

	// columns are the sorted key columns. An expression is listed as "an expression".
	columns []string

	partial    bool
	deferrable bool
	valid      bool
	exclusion  bool

	// deterministic means that all of the index's collations are deterministic.
	deterministic bool

	// partitionOnly means that the index is on one partition, and not on the whole table.
	partitionOnly bool

	// alwaysDistinct means that the index has a column whose default, which a claim leaves, never equals another row's.
	alwaysDistinct bool
}

const uniqueIndexesQuery = `
SELECT c.relname::text,
       (SELECT string_agg(coalesce(a.attname::text, 'an expression'), ',' ORDER BY a.attname)
        FROM generate_series(0, i.indnkeyatts - 1) AS k
        LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[k] AND a.attnum <> 0),
       i.indpred IS NOT NULL, NOT i.indimmediate, i.indisvalid AND i.indisready AND i.indislive,
       NOT EXISTS (SELECT 1 FROM generate_series(0, i.indnkeyatts - 1) AS k
                   JOIN pg_catalog.pg_collation l ON l.oid = i.indcollation[k] WHERE NOT l.collisdeterministic),
       i.indisexclusion, i.indrelid <> pg_catalog.to_regclass($1::text),
       EXISTS (SELECT 1 FROM generate_series(0, i.indnkeyatts - 1) AS k
               JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[k]
               LEFT JOIN pg_catalog.pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
               WHERE a.attname NOT IN (SELECT name FROM ` + requiredColumns + `) AND a.attgenerated = ''
                 AND coalesce(pg_catalog.pg_get_expr(d.adbin, d.adrelid) LIKE '%(%',
                   -- a function's value, or none, but no constant; NULLS NOT DISTINCT comes with PostgreSQL 15
                   NOT coalesce((to_jsonb(i) ->> 'indnullsnotdistinct')::boolean, false)))
FROM pg_catalog.pg_index i
JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid
WHERE (i.indisunique OR i.indisexclusion) AND (i.indrelid = pg_catalog.to_regclass($1::text)
  OR NOT c.relispartition AND i.indrelid IN (SELECT relid FROM pg_catalog.pg_partition_tree(pg_catalog.to_regclass($1::text))))
ORDER BY c.relname`

func readUniqueIndexes(ctx context.Context, q store.Querier, t store.Table) ([]uniqueIndex, error) {
	scan := func(rows *sql.Rows) (uniqueIndex, error) {
		var index uniqueIndex
		var columns string
		err := rows.Scan(&index.name, &columns, &index.partial, &index.deferrable, &index.valid,
			&index.deterministic, &index.exclusion, &index.partitionOnly, &index.alwaysDistinct)
		if err != nil {
			return uniqueIndex{}, err
		}
		index.columns = strings.Split(columns, ",")
		return index, nil
	}
	return collectRows(ctx, q, scan, uniqueIndexesQuery, t.Quoted())
}

// uniqueIndexProblems checks the index that detects duplicates. ON CONFLICT (source, event_id) infers every index on
// exactly these columns, in any order, so one unusable index breaks claims even if there is also a usable one.
func uniqueIndexProblems(t store.Table, indexes []uniqueIndex) []string {
	var problems []string
	usable := false
	for _, index := range indexes {
		problem := index.problem()
		switch {
		case index.isOnKey() && problem == "":
			usable = true
		case index.breaksClaims():
			problems = append(problems, problem)
		}
	}
	if usable {
		return problems
	}
	for _, index := range indexes {
		if !index.breaksClaims() {
			problems = append(problems, index.problem())
		}
	}
	return append(problems, fmt.Sprintf("(source, event_id) has no usable unique constraint: run "+
		"ALTER TABLE %s ADD PRIMARY KEY (source, event_id)", t.Quoted()))
}

// coversKey reports whether the index includes both columns of the key, and so never treats different keys as equal.
func (index uniqueIndex) coversKey() bool {
	return slices.Contains(index.columns, "source") && slices.Contains(index.columns, "event_id")
}

// isOnKey reports whether this is a unique index of the whole table on exactly the columns of the key.
func (index uniqueIndex) isOnKey() bool {
	return index.coversKey() && len(index.columns) == 2 && !index.exclusion && !index.partitionOnly
}

// collides reports whether the index can treat two different keys as equal. Every claim of the second one then fails.
func (index uniqueIndex) collides() bool {
	return !index.coversKey() && !index.alwaysDistinct
}

// breaksClaims reports whether the index makes claims fail, or conflict with the wrong key.
func (index uniqueIndex) breaksClaims() bool {
	inferred := index.isOnKey() && !index.partial && index.valid
	unusable := index.deferrable || !index.deterministic
	return index.collides() || (inferred && unusable)
}

// problem returns why the index cannot detect duplicates, or "" if it can.
func (index uniqueIndex) problem() string {
	subject := fmt.Sprintf("the unique index %q", index.name)
	withColumns := fmt.Sprintf("%s is on (%s)", subject, strings.Join(index.columns, ", "))
	switch {
	case index.collides():
		return withColumns + " only, so different keys collide"
	case !index.coversKey():
		return withColumns + ", not on (source, event_id)"
	case index.exclusion:
		return subject + " belongs to an exclusion constraint, which ON CONFLICT cannot use"
	case index.partitionOnly:
		return subject + " covers only one partition"
	case !index.isOnKey():
		return withColumns + ", which allows duplicate keys"
	case index.partial:
		return subject + " is partial, so it does not cover every row"
	case index.deferrable:
		return subject + " is deferrable, which ON CONFLICT cannot use"
	case !index.valid:
		return subject + " is invalid: drop and recreate it, or attach its missing partitions"
	case !index.deterministic:
		return subject + " " + nondeterministicMessage
	}
	return ""
}
