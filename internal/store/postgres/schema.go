package postgres

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// schemaError lists everything that is wrong with a table, so that an operator can fix it all in one pass.
type schemaError struct {
	table    store.Table
	problems []string

	// onlyTriggers means that triggers are the only problem.
	onlyTriggers bool
}

func newSchemaError(table store.Table, problems []problem) *schemaError {
	e := &schemaError{table: table, onlyTriggers: len(problems) == 1 && problems[0].kind == problemTrigger}
	for _, p := range problems {
		e.problems = append(e.problems, p.message)
	}
	return e
}

func (e *schemaError) Error() string {
	return fmt.Sprintf("table %s cannot be used: %s", e.table, strings.Join(e.problems, "; "))
}

func (e *schemaError) Unwrap() error {
	return store.ErrSchema
}

// IsTriggerWarning reports whether an error of [CheckSchema] is only about triggers. Most triggers just fill in a
// column, and the catalog cannot distinguish them from those that discard a claim.
func IsTriggerWarning(err error) bool {
	var e *schemaError
	return errors.As(err, &e) && e.onlyTriggers
}

// CheckSchema reads the catalog and rejects a table on which the guarantees would not hold. Its errors wrap
// [store.ErrSchema], unless the catalog could not be read. It resolves the name as a claim does: through the search
// path, unless it is qualified.
//
// It needs only the USAGE privilege on the table's schema. It evaluates row-level security for the current role.
func CheckSchema(ctx context.Context, q store.Querier, t store.Table) error {
	if err := checkServerVersion(ctx, q, t); err != nil {
		return err
	}
	problems, err := collectRows(ctx, q, scanProblem, problemsQuery, t.Quoted())
	if err != nil {
		return fmt.Errorf("read the system catalog: %w", err)
	}
	if len(problems) > 0 && problems[0].kind == problemFatal {
		return &schemaError{table: t, problems: []string{problems[0].message}}
	}

	indexes, err := readUniqueIndexes(ctx, q, t)
	if err != nil {
		return fmt.Errorf("read the table's unique indexes: %w", err)
	}
	for _, message := range uniqueIndexProblems(t, indexes) {
		problems = append(problems, problem{message: message})
	}
	if len(problems) == 0 {
		return nil
	}
	return newSchemaError(t, problems)
}

const minServerVersion = 12

// checkServerVersion must run first, because problemsQuery fails on an older server.
func checkServerVersion(ctx context.Context, q store.Querier, t store.Table) error {
	var number int
	var version string
	const query = `SELECT pg_catalog.current_setting('server_version_num')::int, pg_catalog.current_setting($1::text)`
	if err := forEachRow(ctx, q, scanInto(&number, &version), query, "server_version"); err != nil {
		return fmt.Errorf("read the server version: %w", err)
	}
	if number < minServerVersion*10000 {
		message := fmt.Sprintf("PostgreSQL %s is too old: version %d or newer is required", version, minServerVersion)
		return &schemaError{table: t, problems: []string{message}}
	}
	return nil
}

// problem is one thing that is wrong with the table.
type problem struct {
	kind    problemKind
	message string
}

// problemKind is the first column of problemsQuery. It is empty for an ordinary problem.
type problemKind string

const (
	// problemFatal means that the table is missing or is not a key table, so other problems are not worth reporting.
	problemFatal problemKind = "fatal"

	// problemTrigger may be harmless. See [IsTriggerWarning].
	problemTrigger problemKind = "trigger"
)

func scanProblem(rows *sql.Rows) (problem, error) {
	var p problem
	err := rows.Scan(&p.kind, &p.message)
	return p, err
}

// isEnforced is the condition that the foreign key f is enforced. PostgreSQL 18 added NOT ENFORCED.
const isEnforced = `coalesce((to_jsonb(f) ->> 'conenforced')::boolean, true)`

// nondeterministicMessage reports the only collations that are rejected. A deterministic collation ultimately compares
// bytes, so the database's default passes. Only COLLATE "C" also survives an upgrade of the collation library, but a
// table without it works until then, and a check must not take down a working service.
const nondeterministicMessage = `has a nondeterministic collation, so different keys can compare equal: use COLLATE "C"`

// requiredColumns lists the columns that the library's statements use, with their SQL types and whether a claim leaves
// them NULL.
const requiredColumns = `(VALUES
  ('source', 'text', false), ('event_id', 'text', false), ('payload_digest', 'bytea', false), ('response_status', 'smallint', true),
  ('response_header', 'jsonb', true), ('response_raw', 'bytea', true), ('claimed_at', 'timestamp with time zone', false),
  ('completed_at', 'timestamp with time zone', false), ('expires_at', 'timestamp with time zone', false)
) AS required (name, type, left_null)`

// hidesRows is the condition that row-level security may hide rows of the table t from this role. It needs policyCTE.
const hidesRows = `pg_catalog.row_security_active(t.oid) AND NOT (SELECT coalesce(bool_or(shows) FILTER (WHERE polpermissive), false)
      AND coalesce(bool_and(shows) FILTER (WHERE NOT polpermissive), true) FROM policy)`

const policyCTE = `policy AS ( -- The policies that apply to this role's reads.
  SELECT polpermissive, pg_catalog.pg_get_expr(polqual, polrelid) = 'true' AS shows FROM t JOIN pg_catalog.pg_policy ON polrelid = t.oid
  WHERE polcmd IN ('r', '*') AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_catalog.pg_has_role(role, 'USAGE'))
)`

// problemsQuery returns a row for each problem with the table or its columns. Each entry evaluates to a message, or to
// NULL if there is no problem; concatenating with NULL yields NULL.
//
// It ignores objects that either are harmless or make a delivery fail with a clear error: a check constraint, a foreign
// key, or an UPDATE trigger, which may only set a timestamp.
//
// The parameter is cast from text, so that every driver sends it alike in every mode.
const problemsQuery = `
WITH t AS (
  SELECT c.oid, c.relkind, c.relpersistence, c.relispartition
  FROM (SELECT pg_catalog.to_regclass($1::text) AS oid) AS wanted LEFT JOIN pg_catalog.pg_class c USING (oid)
),
leaf AS (
  SELECT c.oid, c.relname, c.relpersistence FROM t, pg_catalog.pg_partition_tree(t.oid) p JOIN pg_catalog.pg_class c ON c.oid = p.relid
  WHERE t.relkind = 'p' AND p.isleaf
),
actual AS (
  SELECT a.attname AS name, pg_catalog.format_type(a.atttypid, NULL) AS plain, pg_catalog.format_type(a.atttypid, a.atttypmod) AS type,
         a.attnotnull, a.attgenerated <> '' AS generated,
         a.atthasdef OR a.attidentity <> '' AS filled, l.collisdeterministic
  FROM t JOIN pg_catalog.pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped
  LEFT JOIN pg_catalog.pg_collation l ON l.oid = a.attcollation
),
` + policyCTE + `,
share AS ( -- A partition with modulus m covers 1/m of all hashes, and each modulus divides the largest.
  SELECT sum(largest / modulus) < max(largest) AS lacks FROM (SELECT modulus, max(modulus) OVER () AS largest FROM (
    SELECT substring(pg_catalog.pg_get_expr(c.relpartbound, c.oid) FROM 'modulus ([0-9]+)')::bigint AS modulus
    FROM t JOIN pg_catalog.pg_inherits ON inhparent = t.oid JOIN pg_catalog.pg_class c ON c.oid = inhrelid) AS bound) AS bounds
)
SELECT kind, message FROM t, LATERAL (VALUES
  (1, 'fatal', CASE WHEN t.oid IS NULL THEN 'it does not exist in the search path: ` + store.CreateHint + `, '
    'or correct its name (Config.Table, --table)' END),
  (2, 'fatal', 'it is ' || CASE t.relkind WHEN 'r' THEN NULL WHEN 'p' THEN NULL WHEN 'v' THEN 'a view' WHEN 'm' THEN 'a materialized view'
    WHEN 'f' THEN 'a foreign table' WHEN 'S' THEN 'a sequence' WHEN 'c' THEN 'a composite type' ELSE 'an index' END || ', not a table'),
  (3, 'fatal', CASE WHEN NOT EXISTS (SELECT FROM actual JOIN ` + requiredColumns + ` USING (name))
    THEN 'it is an unrelated table with the same name: correct Config.Table' END),
  (4, '', 'the database encoding is ' || nullif(pg_catalog.getdatabaseencoding(), 'UTF8') ||
    ', which cannot store every key and response: use UTF8'),
  (5, '', CASE t.relpersistence WHEN 't' THEN 'it is temporary, so no other session sees its keys'
    WHEN 'u' THEN 'it is unlogged, so a crash would empty it: run ALTER TABLE … SET LOGGED' END),
  (6, '', 'a crash would empty its unlogged partitions ' || (SELECT string_agg(relname, ', ' ORDER BY relname) FROM leaf WHERE relpersistence = 'u') ||
    ': run ALTER TABLE … SET LOGGED'),
  -- A claim conflicts even with rows that its role cannot see, and would report them as in flight forever.
  (7, '', CASE WHEN ` + hidesRows + `
    THEN format('row-level security hides keys from the role %1$I, so their events would stay in flight forever: '
      'run CREATE POLICY … TO %1$I USING (true), for that role only, '
      'and likewise on the failures table if it has row-level security', current_user) END),
  (8, '', 'it is partitioned by ' || (SELECT CASE partstrat WHEN 'l' THEN 'list' WHEN 'r' THEN 'range' END FROM pg_catalog.pg_partitioned_table
    WHERE partrelid = t.oid) || ': only PARTITION BY HASH (source, event_id) keeps keys unique and has a partition for every row'),
  (9, '', CASE WHEN t.relkind = 'p' AND NOT EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = t.oid)
    THEN 'it is partitioned but has no partitions' END),
  (10, '', CASE WHEN (SELECT lacks FROM share)
    THEN 'a partition is missing, so its keys cannot be claimed: run CREATE TABLE … PARTITION OF … for the missing remainder' END),
  (11, '', 'it is a partition of ' || (SELECT inhparent::regclass FROM pg_catalog.pg_inherits WHERE inhrelid = t.oid AND t.relispartition) ||
    ' and accepts only some keys: use the parent table'),
  (12, '', CASE WHEN t.relkind = 'r' AND EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = t.oid)
    THEN 'other tables inherit from it, so an event whose key is in one of them would be reprocessed: '
      'move their rows to this table and run ALTER TABLE … NO INHERIT' END),
  (13, '', 'it has rules, which prevent claiming and sweeping keys: run DROP RULE ' ||
    (SELECT string_agg(rulename, ', ' ORDER BY rulename) FROM pg_catalog.pg_rewrite WHERE ev_class = t.oid AND ev_enabled IN ('O', 'A'))),
  -- A trigger that returns NULL silently drops the claim, and one that changes the key allows duplicates.
  (14, 'trigger', 'a BEFORE INSERT trigger can drop or alter a claim and leave its event in flight forever: use '
    'an AFTER trigger or a column default instead of ' || (SELECT string_agg(DISTINCT tgname, ', ') FROM pg_catalog.pg_trigger
      WHERE tgrelid IN (SELECT t.oid UNION ALL SELECT oid FROM leaf) AND tgenabled IN ('O', 'A')
        AND tgtype & 7 = 7)), -- The bits are 1 (FOR EACH ROW), 2 (BEFORE) and 4 (INSERT).
  (15, '', 'a cascading foreign key can delete keys, so their events would be reprocessed: recreate ' ||
    (SELECT string_agg(conname, ', ' ORDER BY conname) FROM pg_catalog.pg_constraint f
     WHERE conrelid = t.oid AND contype = 'f' AND confdeltype = 'c' AND ` + isEnforced + `) || ' without ON DELETE CASCADE')
) AS about (place, kind, message) WHERE message IS NOT NULL
UNION ALL
SELECT '', message FROM (SELECT 'the column ' || name || CASE
    WHEN actual.type IS NULL AND name = 'expires_at' THEN ' is missing: ` + store.MigrateHint + `'
    WHEN actual.type IS NULL THEN ' is missing'
    WHEN required.type IS NULL THEN CASE WHEN attnotnull AND NOT filled AND NOT generated
      THEN ' is NOT NULL without a default, but claims do not set it' END
    WHEN required.type <> actual.plain THEN ' is ' || actual.type || ': want ' || required.type
    WHEN generated THEN ' is generated, so a claim cannot set it'
    WHEN left_null AND attnotnull THEN ' is NOT NULL, but a claim leaves it NULL'
    WHEN NOT collisdeterministic THEN ' ` + nondeterministicMessage + `'
  END AS message FROM ` + requiredColumns + ` FULL JOIN actual USING (name)) AS columns WHERE message IS NOT NULL`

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

// missingIndexesQuery counts an invalid index, which an interrupted build leaves behind, as missing, and drops it
// first. It lets the server name the indexes of partitions.
const missingIndexesQuery = `
WITH RECURSIVE ` + relationsCTE + `,
wanted (name, method, first, condition, definition) AS (VALUES
  ('_claimed_at', 'brin', 'claimed_at', NULL, 'USING brin (claimed_at) WITH (autosummarize = true)'),
  ('_expires_at', 'btree', 'expires_at', NULL, '(expires_at, claimed_at)'),
  ('_incomplete', 'btree', 'claimed_at', '(completed_at IS NULL)', '(claimed_at) WHERE completed_at IS NULL')
),
existing AS (
  SELECT x.indrelid, w.name, i.relname, x.indisvalid
  FROM pg_catalog.pg_index x JOIN pg_catalog.pg_class i ON i.oid = x.indexrelid JOIN pg_catalog.pg_am m ON m.oid = i.relam
  JOIN pg_catalog.pg_attribute a ON a.attrelid = x.indrelid AND a.attnum = x.indkey[0]
  JOIN wanted w ON w.method = m.amname AND w.first = a.attname
    AND w.condition IS NOT DISTINCT FROM CASE WHEN x.indrelid IN (SELECT oid FROM relations) -- The function locks the table.
      THEN pg_catalog.pg_get_expr(x.indpred, x.indrelid) END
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
