package migrations

import (
	"fmt"
	"strings"
)

// This file implements inboxChecker for each database. The checks cover what could lose or alter a message without an
// error, or stop the workers. They ignore changes that make a statement fail with a clear error, such as a constraint.

func (b *postgresBackend) inboxLocationGuard() string {
	if b.table.Schema != "" {
		return ""
	}
	message := "the inbox must be in the schema of " + b.table.Name + ", which is not the first of the search path: " +
		"put that schema first, or specify it with migrations.WithTable (--table)"
	return "-- Fails if the table would not be in the schema of the idempotency keys.\n" +
		b.failIf("SELECT EXISTS ("+b.inLaterSchemaQuery()+")", message)
}

func (b *postgresBackend) inboxProblemsQuery() string {
	return strings.NewReplacer(
		"{inbox}", quoteLiteral(b.table.Inbox().Quoted()),
		"{keys}", quoteLiteral(b.table.Quoted()),
	).Replace(postgresInboxProblems)
}

// postgresInboxProblems evaluates each entry to a message, or to NULL if there is no problem.
const postgresInboxProblems = `
WITH t AS (SELECT oid, relkind, relpersistence, relnamespace FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass({inbox})),
policy AS ( -- The policies that apply to this role's reads.
  SELECT polpermissive, pg_catalog.pg_get_expr(polqual, polrelid) = 'true' AS shows FROM t JOIN pg_catalog.pg_policy ON polrelid = t.oid
  WHERE polcmd IN ('r', '*') AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_catalog.pg_has_role(role, 'USAGE'))
),
unique_index AS (
  SELECT indisvalid AND indimmediate AND indpred IS NULL AND indnkeyatts = 3
    AND 3 = (SELECT count(*) FROM pg_catalog.pg_attribute
             WHERE attrelid = t.oid AND attnum = ANY ((indkey::int2[])[0:2]) AND attname IN ('event_id', 'source', 'body_hash'))
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_collation l WHERE l.oid = ANY (indcollation) AND NOT collisdeterministic) AS is_key
  FROM t JOIN pg_catalog.pg_index ON indrelid = t.oid AND (indisunique OR indisexclusion)
)
SELECT message FROM t, LATERAL (VALUES
  (CASE WHEN t.relkind <> 'r' THEN 'it must be an ordinary table, not a view or a partitioned table' END),
  (CASE t.relpersistence WHEN 't' THEN 'it is temporary, so no other session sees its messages'
    WHEN 'u' THEN 'it is unlogged, so a crash would empty it: run ALTER TABLE … SET LOGGED' END),
  ((SELECT format('it is in schema %s, but the idempotency keys are in %s, so tenants could process each other''s messages: '
      'create the inbox in %2$s, or move it there', t.relnamespace::regnamespace, k.relnamespace::regnamespace)
    FROM pg_catalog.pg_class k WHERE k.oid = pg_catalog.to_regclass({keys}) AND k.relnamespace <> t.relnamespace)),
  (CASE WHEN pg_catalog.row_security_active(t.oid) AND NOT (SELECT coalesce(bool_or(shows) FILTER (WHERE polpermissive), false)
      AND coalesce(bool_and(shows) FILTER (WHERE NOT polpermissive), true) FROM policy)
    THEN format('row-level security hides messages from the role %1$I, so they would never be processed: '
      'run CREATE POLICY … TO %1$I USING (true), for that role only', current_user) END),
  (CASE WHEN (SELECT bool_and(is_key) FROM unique_index) IS NOT TRUE THEN '` + inboxKeyProblem + `' END),
  ('it has rules, which can drop or alter a message: run DROP RULE ' || (SELECT string_agg(rulename, ', ' ORDER BY rulename)
    FROM pg_catalog.pg_rewrite WHERE t.relkind = 'r' AND ev_class = t.oid AND ev_enabled IN ('O', 'A'))),
  (CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = t.oid AND tgenabled IN ('O', 'A')
    AND tgtype & 7 = 7) -- The bits are 1 (FOR EACH ROW), 2 (BEFORE) and 4 (INSERT).
    THEN '` + inboxTriggerProblem + `' END)
) AS about (message) WHERE message IS NOT NULL
UNION ALL
SELECT format('the column %s is %s: want %s', name, pg_catalog.format_type(atttypid, atttypmod), type)
FROM t JOIN pg_catalog.pg_attribute ON attrelid = t.oid JOIN (VALUES
  ('event_id', 'text'), ('source', 'text'), ('body_hash', 'bytea'), ('run_at', 'timestamp with time zone'), ('running', 'boolean'),
  ('received_at', 'timestamp with time zone'), ('safe_until', 'timestamp with time zone'),
  ('failed_at', 'timestamp with time zone'), ('last_error', 'text'), ('header', 'bytea'), ('body', 'bytea')
) AS required (name, type) ON name = attname WHERE pg_catalog.format_type(atttypid, atttypmod) <> type`

func (b *postgresBackend) inboxWarningsQuery() string {
	return b.missingInboxIndexesQuery(`SELECT a.attname || ', ' || b.attname AS name FROM pg_catalog.pg_index
  JOIN pg_catalog.pg_attribute a ON a.attrelid = indrelid AND a.attnum = indkey[0]
  JOIN pg_catalog.pg_attribute b ON b.attrelid = indrelid AND b.attnum = indkey[1]
  WHERE indisvalid AND indrelid = pg_catalog.to_regclass(` + quoteLiteral(b.table.Inbox().Quoted()) + `)`)
}

// missingInboxIndexesQuery returns a query with a warning for each missing index, on a database with partial indexes.
// indexedColumns selects the first two columns of each existing index, separated by a comma, as the result column "name".
func (t *target) missingInboxIndexesQuery(indexedColumns string) string {
	warnUnlessIndexed := func(columns, statement string) string {
		return fmt.Sprintf("SELECT %s WHERE NOT EXISTS (SELECT 1 FROM (%s) AS existing WHERE name = '%s')",
			quoteLiteral(indexWarning+statement), indexedColumns, columns)
	}
	inbox := t.table.Inbox()
	due := t.createIndexSQL("inbox_due", inbox, "source, run_at, received_at, failed_at") + " WHERE run_at IS NOT NULL"
	dead := t.createIndexSQL("inbox_dead", inbox, "failed_at, source, event_id, body_hash") + " WHERE run_at IS NULL"
	deadOfSource := t.createIndexSQL("inbox_source", inbox, "source, failed_at, event_id, body_hash") + " WHERE run_at IS NULL"
	return warnUnlessIndexed("source, run_at", due) +
		"\nUNION ALL " + warnUnlessIndexed("failed_at, source", dead) +
		"\nUNION ALL " + warnUnlessIndexed("source, failed_at", deadOfSource)
}

// inboxProblemsQuery casts each message to bytes, because the collations of the catalog and the connection may differ.
func (b mysqlBackend) inboxProblemsQuery() string {
	const wantedType = `CASE COLUMN_NAME WHEN 'event_id' THEN 'varbinary(1024)' WHEN 'source' THEN 'varbinary(255)'
    WHEN 'body_hash' THEN 'binary(32)' WHEN 'run_at' THEN 'datetime(6)' WHEN 'received_at' THEN 'datetime(6)'
    WHEN 'safe_until' THEN 'datetime(6)' WHEN 'failed_at' THEN 'datetime(6)'
    WHEN 'last_error' THEN 'blob' WHEN 'header' THEN 'longblob' WHEN 'body' THEN 'longblob' END`
	whereTable := mysqlWhereTable(b.table.Inbox())
	return `SELECT CAST(CONCAT('its engine is ', COALESCE(ENGINE, 'none'), ': want InnoDB') AS BINARY)
  FROM information_schema.TABLES` + whereTable + ` AND NOT ENGINE <=> 'InnoDB'
UNION ALL SELECT CONCAT('the column ', CAST(COLUMN_NAME AS BINARY), ' is ', COLUMN_TYPE, ': want ', ` + wantedType + `)
  FROM information_schema.COLUMNS` + whereTable + ` AND CAST(COLUMN_TYPE AS BINARY) <> ` + wantedType + `
UNION ALL SELECT '` + inboxKeyProblem + `' FROM information_schema.STATISTICS` + whereTable + ` AND NON_UNIQUE = 0
  HAVING COUNT(*) <> 3 OR SUM(INDEX_NAME = 'PRIMARY' AND COLUMN_NAME IN ('event_id', 'source', 'body_hash') AND SUB_PART IS NULL) <> 3
UNION ALL ` + b.missingInboxIndexQuery("due", "source, run_at, failed_at, event_id, body_hash, received_at") // Queries name it.
}

func (b mysqlBackend) inboxWarningsQuery() string {
	return b.missingInboxIndexQuery("dead", "run_at, failed_at, source, event_id, body_hash")
}

// missingInboxIndexQuery returns a query that has a message if the inbox table has no index with a name.
func (b mysqlBackend) missingInboxIndexQuery(name, columns string) string {
	inbox := b.table.Inbox()
	message := fmt.Sprintf("%sCREATE INDEX %s ON %s (%s)", indexWarning, name, b.quoteTable(inbox), columns)
	return fmt.Sprintf("SELECT %s FROM information_schema.STATISTICS%s AND INDEX_NAME = '%s' HAVING COUNT(*) = 0",
		quoteLiteral(message), mysqlWhereTable(inbox), name)
}

// inboxProblemsQuery requires the type TEXT for the key, because a column of another type may treat "007" as "7".
func (b sqliteBackend) inboxProblemsQuery() string {
	inbox := quoteLiteral(b.table.Inbox().Name)
	return `SELECT '` + inboxKeyProblem + `' FROM (
  SELECT group_concat(upper(x.name || ' ' || c.type || ' ' || x.coll)) AS found
  FROM pragma_index_list(` + inbox + `) l, pragma_index_xinfo(l.name) x JOIN pragma_table_info(` + inbox + `) c ON c.name = x.name
  WHERE l."unique" AND x.key
) WHERE found IS NOT 'EVENT_ID TEXT BINARY,SOURCE TEXT BINARY,BODY_HASH BLOB BINARY'`
}

func (b sqliteBackend) inboxWarningsQuery() string {
	return b.missingInboxIndexesQuery("SELECT a.name || ', ' || b.name AS name FROM pragma_index_list(" + quoteLiteral(b.table.Inbox().Name) + ") l, " +
		"pragma_index_info(l.name) a, pragma_index_info(l.name) b WHERE a.seqno = 0 AND b.seqno = 1")
}
