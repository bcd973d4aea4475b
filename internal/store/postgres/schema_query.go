package postgres

import "github.com/gorm-idempotency/idempotency/internal/store"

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
policy AS ( -- The policies that apply to this role's reads.
  SELECT polpermissive, pg_catalog.pg_get_expr(polqual, polrelid) = 'true' AS shows FROM t JOIN pg_catalog.pg_policy ON polrelid = t.oid
  WHERE polcmd IN ('r', '*') AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_catalog.pg_has_role(role, 'USAGE'))
),
share AS ( -- A partition with modulus m covers 1/m of all hashes, and each modulus divides the largest.
  SELECT sum(largest / modulus) < max(largest) AS lacks FROM (SELECT modulus, max(modulus) OVER () AS largest FROM (
    SELECT substring(pg_catalog.pg_get_expr(c.relpartbound, c.oid) FROM 'modulus ([0-9]+)')::bigint AS modulus
    FROM t JOIN pg_catalog.pg_inherits ON inhparent = t.oid JOIN pg_catalog.pg_class c ON c.oid = inhrelid) AS bound) AS bounds
)
SELECT kind, message FROM t, LATERAL (VALUES
  (1, 'fatal', CASE WHEN t.oid IS NULL THEN 'it does not exist in the search path: ` + store.MigrateHint + `, '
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
  (7, '', CASE WHEN pg_catalog.row_security_active(t.oid) AND NOT (SELECT coalesce(bool_or(shows) FILTER (WHERE polpermissive), false)
      AND coalesce(bool_and(shows) FILTER (WHERE NOT polpermissive), true) FROM policy)
    THEN format('row-level security hides keys from the role %1$I, so their events would stay in flight forever: '
      'run CREATE POLICY … TO %1$I USING (true), for that role only', current_user) END),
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
