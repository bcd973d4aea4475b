package postgres

import "github.com/gorm-idempotency/idempotency/internal/store"

// isEnforced is the condition that the foreign key f is enforced. PostgreSQL 18 added NOT ENFORCED.
const isEnforced = `coalesce((to_jsonb(f) ->> 'conenforced')::boolean, true)`

// nondeterministicMessage reports the only collations that are rejected. A deterministic collation ultimately compares
// bytes, so the database's default passes. Only COLLATE "C" also survives an upgrade of the collation library, but a
// table without it works until then, and a check must not take down a working service.
const nondeterministicMessage = `has a nondeterministic collation, under which different keys are equal: want COLLATE "C"`

// requiredColumns lists the columns that the library's statements use, with their SQL types and whether a claim leaves
// them NULL.
const requiredColumns = `(VALUES
  ('source', 'text', false), ('event_id', 'text', false), ('payload_digest', 'bytea', false), ('response_status', 'smallint', true),
  ('response_header', 'jsonb', true), ('response_raw', 'bytea', true), ('claimed_at', 'timestamp with time zone', false),
  ('completed_at', 'timestamp with time zone', false), ('expires_at', 'timestamp with time zone', false)) AS ours (name, type, left_empty)`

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
theirs AS (
  SELECT a.attname AS name, pg_catalog.format_type(a.atttypid, NULL) AS plain, pg_catalog.format_type(a.atttypid, a.atttypmod) AS type,
         a.attnotnull, a.attgenerated <> '' AS generated,
         a.atthasdef OR a.attidentity <> '' AS filled, l.collisdeterministic
  FROM t JOIN pg_catalog.pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped
  LEFT JOIN pg_catalog.pg_collation l ON l.oid = a.attcollation
),
policy AS ( -- for this role's reading
  SELECT polpermissive, pg_catalog.pg_get_expr(polqual, polrelid) = 'true' AS shows FROM t JOIN pg_catalog.pg_policy ON polrelid = t.oid
  WHERE polcmd IN ('r', '*') AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_catalog.pg_has_role(role, 'USAGE'))
),
share AS ( -- a partition of modulus m has the m-th part of all hashes, and each modulus divides the largest
  SELECT sum(largest / modulus) < max(largest) AS lacks FROM (SELECT modulus, max(modulus) OVER () AS largest FROM (
    SELECT substring(pg_catalog.pg_get_expr(c.relpartbound, c.oid) FROM 'modulus ([0-9]+)')::bigint AS modulus
    FROM t JOIN pg_catalog.pg_inherits ON inhparent = t.oid JOIN pg_catalog.pg_class c ON c.oid = inhrelid) AS bound) AS bounds
)
SELECT kind, sentence FROM t, LATERAL (VALUES
  (1, 'alone', CASE WHEN t.oid IS NULL THEN 'it does not exist in the search path: ` + store.MigrateHint + `, '
    'or correct its name (Config.Table, --table)' END),
  (2, 'alone', 'it is ' || CASE t.relkind WHEN 'r' THEN NULL WHEN 'p' THEN NULL WHEN 'v' THEN 'a view' WHEN 'm' THEN 'a materialized view'
    WHEN 'f' THEN 'a foreign table' WHEN 'S' THEN 'a sequence' WHEN 'c' THEN 'a composite type' ELSE 'an index' END || ': keys need a table'),
  (3, 'alone', CASE WHEN NOT EXISTS (SELECT FROM theirs JOIN ` + requiredColumns + ` USING (name))
    THEN 'it is not a table of keys, but another one of that name: correct Config.Table' END),
  (4, '', 'the database''s encoding is ' || nullif(pg_catalog.getdatabaseencoding(), 'UTF8') || ', which cannot hold every key and answer: want UTF8'),
  (5, '', CASE t.relpersistence WHEN 't' THEN 'it is temporary, so no other session sees its keys'
    WHEN 'u' THEN 'it is unlogged, and a crash would empty it: ALTER TABLE … SET LOGGED' END),
  (6, '', 'a crash would empty its unlogged partitions ' || (SELECT string_agg(relname, ', ' ORDER BY relname) FROM leaf WHERE relpersistence = 'u') ||
    ': ALTER TABLE … SET LOGGED'),
  -- a claim conflicts with rows that its role may not see, and would wait for their holder for ever
  (7, '', CASE WHEN pg_catalog.row_security_active(t.oid) AND NOT (SELECT coalesce(bool_or(shows) FILTER (WHERE polpermissive), false)
      AND coalesce(bool_and(shows) FILTER (WHERE NOT polpermissive), true) FROM policy)
    THEN format('row-level security hides keys from the role %1$I, and a hidden one would be in flight for ever: '
      'CREATE POLICY … TO %1$I USING (true), for that role alone', current_user) END),
  (8, '', 'it is partitioned by ' || (SELECT CASE partstrat WHEN 'l' THEN 'list' WHEN 'r' THEN 'range' END FROM pg_catalog.pg_partitioned_table
    WHERE partrelid = t.oid) || ': only PARTITION BY HASH on the key keeps one row an event and has a place for every row'),
  (9, '', CASE WHEN t.relkind = 'p' AND NOT EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = t.oid)
    THEN 'it has no partition to put a row in' END),
  (10, '', CASE WHEN (SELECT lacks FROM share)
    THEN 'a partition is missing, and a key that belongs in it can never be claimed: CREATE TABLE … PARTITION OF … with its remainder' END),
  (11, '', 'it is a partition of ' || (SELECT inhparent::regclass FROM pg_catalog.pg_inherits WHERE inhrelid = t.oid AND t.relispartition) ||
    ', and takes a part of the keys alone: want that table'),
  (12, '', CASE WHEN t.relkind = 'r' AND EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = t.oid)
    THEN 'other tables inherit from it, and an event whose key is in one of them takes effect again: '
      'move their rows here, and ALTER TABLE … NO INHERIT' END),
  (13, '', 'it has rules, with which keys can be neither claimed nor swept: DROP RULE ' ||
    (SELECT string_agg(rulename, ', ' ORDER BY rulename) FROM pg_catalog.pg_rewrite WHERE ev_class = t.oid AND ev_enabled IN ('O', 'A'))),
  -- one that returns NULL drops the claim without an error, and one that changes the key lets it in twice. Bits of
  -- tgtype: 1 for each row, 2 before, 4 insert
  (14, 'perhaps', 'a trigger before each insert decides over a claim, and can leave its event in flight for ever: make it '
    'an AFTER trigger, or a column''s default, in place of ' || (SELECT string_agg(DISTINCT tgname, ', ') FROM pg_catalog.pg_trigger
      WHERE tgrelid IN (SELECT t.oid UNION ALL SELECT oid FROM leaf) AND tgtype & 7 = 7 AND tgenabled IN ('O', 'A'))),
  (15, '', 'a foreign key deletes keys together with other rows, and their events then take effect again: want ' ||
    (SELECT string_agg(conname, ', ' ORDER BY conname) FROM pg_catalog.pg_constraint f
     WHERE conrelid = t.oid AND contype = 'f' AND confdeltype = 'c' AND ` + isEnforced + `) || ' without ON DELETE CASCADE')
) AS about (place, kind, sentence) WHERE sentence IS NOT NULL
UNION ALL
SELECT '', sentence FROM (SELECT 'the column ' || name || CASE
    WHEN theirs.type IS NULL AND name = 'expires_at' THEN ' is missing: ` + store.MigrateHint + `'
    WHEN theirs.type IS NULL THEN ' is missing'
    WHEN ours.type IS NULL THEN CASE WHEN attnotnull AND NOT filled AND NOT generated THEN ' is NOT NULL without a default, and no claim sets it' END
    WHEN ours.type <> theirs.plain THEN ' is ' || theirs.type || ': want ' || ours.type
    WHEN generated THEN ' is generated, so a claim cannot set it'
    WHEN left_empty AND attnotnull THEN ' is NOT NULL, and a claim leaves it empty'
    WHEN NOT collisdeterministic THEN ' ` + nondeterministicMessage + `'
  END AS sentence FROM ` + requiredColumns + ` FULL JOIN theirs USING (name)) AS columns WHERE sentence IS NOT NULL`
