package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// uniqueIndex is a unique index, or that of an exclusion constraint.
type uniqueIndex struct {
	name           string
	columns        []string // the key's, sorted; "an expression" for one
	partial        bool
	deferrable     bool
	valid          bool
	deterministic  bool // every collation is
	exclusion      bool
	partitionOnly  bool // it is on a partition alone
	alwaysDistinct bool // a column that a claim leaves to its default keeps any two rows apart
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
	var keys []uniqueIndex
	err := eachRow(ctx, q, uniqueIndexesQuery, t.Quoted(), func(scan func(...any) error) error {
		var k uniqueIndex
		var columns string
		err := scan(&k.name, &columns, &k.partial, &k.deferrable, &k.valid, &k.deterministic, &k.exclusion, &k.partitionOnly, &k.alwaysDistinct)
		k.columns = strings.Split(columns, ",")
		keys = append(keys, k)
		return err
	})
	return keys, err
}

// uniqueIndexProblems looks for the index that decides whether a delivery is the first one, as ON CONFLICT (source, event_id)
// infers it: on exactly these columns, in any order. The server takes every index that matches, so one that it cannot
// use spoils the claim even beside a good one.
func uniqueIndexProblems(t store.Table, keys []uniqueIndex) []string {
	var problems []string
	usable := false
	for _, k := range keys {
		problem := k.problem()
		switch {
		case k.isOnKey() && problem == "":
			usable = true
		case k.breaksClaims():
			problems = append(problems, problem)
		}
	}
	if usable {
		return problems
	}
	for _, k := range keys {
		if !k.breaksClaims() {
			problems = append(problems, k.problem())
		}
	}
	return append(problems, fmt.Sprintf("nothing keeps (source, event_id) unique: "+
		"ALTER TABLE %s ADD PRIMARY KEY (source, event_id)", t.Quoted()))
}

// coversKey reports whether the key's columns are among the index's, so that it never holds two different keys for equal.
func (k uniqueIndex) coversKey() bool {
	return slices.Contains(k.columns, "source") && slices.Contains(k.columns, "event_id")
}

// isOnKey reports whether the index is on the key's columns, and no others.
func (k uniqueIndex) isOnKey() bool {
	return k.coversKey() && len(k.columns) == 2 && !k.exclusion && !k.partitionOnly
}

// collides reports whether the index can hold two different keys for equal. The claim of the second one then always
// fails.
func (k uniqueIndex) collides() bool {
	return !k.coversKey() && !k.alwaysDistinct
}

// breaksClaims reports whether claims fail, or miss, because the index exists.
func (k uniqueIndex) breaksClaims() bool {
	return k.collides() || k.isOnKey() && !k.partial && k.valid && (k.deferrable || !k.deterministic)
}

// problem says why the index cannot decide; "" if it can.
func (k uniqueIndex) problem() string {
	index := fmt.Sprintf("the unique index %q", k.name)
	on := fmt.Sprintf("%s is on (%s)", index, strings.Join(k.columns, ", "))
	switch {
	case k.collides():
		return on + " alone, so different keys collide"
	case !k.coversKey():
		return on + ", not on the key"
	case k.exclusion:
		return index + " is an exclusion constraint's, which ON CONFLICT cannot use"
	case k.partitionOnly:
		return index + " is on a partition alone"
	case !k.isOnKey():
		return on + ", which lets the same key in twice"
	case k.partial:
		return index + " is partial, so it does not cover every row"
	case k.deferrable:
		return index + " is deferrable, which ON CONFLICT cannot use"
	case !k.valid:
		return index + " is invalid: drop it and create it again, or attach its missing partitions"
	case !k.deterministic:
		return index + " " + nondeterministicMessage
	}
	return ""
}
