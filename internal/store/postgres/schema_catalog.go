package postgres

import (
	"context"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Catalog returns the checks of a key table's optional tables. The names of their indexes begin with indexPrefix.
func Catalog(keys store.Table, indexPrefix string) store.Catalog {
	return store.Catalog{
		Keys:               keys,
		ColumnsQuery:       columnsQuery,
		MonitoredQuery:     func(table store.Table) string { return monitoredQuery(keys, table) },
		InboxProblemsQuery: strings.NewReplacer("{inbox}", regclass(keys.Inbox()), "{keys}", regclass(keys)).Replace(inboxProblemsTemplate),
		FailuresIndex:      indexOn(keys.Failures(), indexPrefix+"_failed_at", "(last_at)", "last_at"),
		InboxIndexes:       store.PartialInboxIndexes(keys.Inbox(), indexPrefix, indexOn),
		OrderingIndexes:    store.PartialOrderingIndexes(keys.Inbox(), indexPrefix, "running", indexOn),
	}
}

// MissingDistribution returns the statement that distributes the key table or its inbox, if only the other one is
// distributed. Citus commits a single shard's writes before the coordinator's, without a two-phase commit.
func MissingDistribution(ctx context.Context, q store.Querier, keys store.Table) (string, error) {
	keysDistributed, err := IsDistributed(ctx, q, keys)
	if err != nil {
		return "", err
	}
	inboxDistributed, err := IsDistributed(ctx, q, keys.Inbox())
	if err != nil || keysDistributed == inboxDistributed {
		return "", err
	}
	if keysDistributed {
		// A commit becomes visible on one node at a time, so the messages of an ordering key must share a node.
		return distributeBy(keys.Inbox(), "source"), nil
	}
	return distributeBy(keys, "event_id"), nil
}

func distributeBy(table store.Table, column string) string {
	return "SELECT create_distributed_table(" + store.QuoteLiteral(table.Quoted()) + ", '" + column + "', shard_count => 4)"
}

func regclass(table store.Table) string {
	return "pg_catalog.to_regclass(" + store.QuoteLiteral(table.Quoted()) + ")"
}

func columnsQuery(table store.Table) string {
	return "SELECT attname AS name FROM pg_catalog.pg_attribute WHERE attrelid = " + regclass(table)
}

func monitoredQuery(keys, table store.Table) string {
	return `SELECT 1 FROM pg_catalog.pg_class t WHERE t.oid = ` + regclass(table) + ` AND pg_catalog.has_any_column_privilege(t.oid, 'SELECT')
  AND ` + belongsToKeys(keys)
}

// belongsToKeys returns the condition that the table t does not belong to the keys of another schema. A tenant that uses no inbox
// still finds the one in public through its search path.
func belongsToKeys(keys store.Table) string {
	return `NOT EXISTS (SELECT FROM pg_catalog.pg_class k
    WHERE k.relnamespace = t.relnamespace AND k.relname = ` + store.QuoteLiteral(keys.Name) + ` AND k.oid <> ` + regclass(keys) + `)`
}

// indexOn accepts any valid index that begins with the leading columns.
func indexOn(table store.Table, name, definition string, leading ...string) store.Index {
	conditions := []string{"indisvalid", "indrelid = " + regclass(table)}
	for i, column := range leading {
		const format = "indkey[%d] = (SELECT attnum FROM pg_catalog.pg_attribute WHERE attrelid = indrelid AND attname = '%s')"
		conditions = append(conditions, fmt.Sprintf(format, i, column))
	}
	repair := strings.NewReplacer(
		"{table}", regclass(table),
		"{name}", store.QuoteLiteral(name),
		"{definition}", store.QuoteLiteral(store.QuoteName(name)+" ON "+table.Quoted()+" "+definition),
	)
	return store.Index{
		ExistsQuery: "SELECT 1 FROM pg_catalog.pg_index WHERE " + strings.Join(conditions, " AND "),
		RepairQuery: repair.Replace(repairIndexTemplate),
	}
}

// repairIndexTemplate first drops the table's unusable index of that name, which an interrupted build leaves. The
// statements block no delivery, except on a partitioned table, for which PostgreSQL rejects CONCURRENTLY.
const repairIndexTemplate = `
SELECT verb || ' INDEX ' || CASE t.relkind WHEN 'p' THEN '' ELSE 'CONCURRENTLY ' END || object
FROM pg_catalog.pg_class t, LATERAL (VALUES
  (1, 'DROP', (SELECT format('%s.%I', i.relnamespace::regnamespace, i.relname)
    FROM pg_catalog.pg_index JOIN pg_catalog.pg_class i ON i.oid = indexrelid WHERE indrelid = t.oid AND i.relname = {name}::name)),
  (2, 'CREATE', {definition})
) AS steps (step, verb, object)
WHERE t.oid = {table} AND object IS NOT NULL ORDER BY step`

// inboxProblemsTemplate evaluates each entry to a message, or to NULL if there is no problem. The primary key may
// have invalid copies, because REINDEX CONCURRENTLY makes one.
const inboxProblemsTemplate = `
WITH t AS (SELECT oid, relkind, relpersistence, relnamespace FROM pg_catalog.pg_class WHERE oid = {inbox}),
` + policyCTE + `,
unique_index AS (
  SELECT indisvalid, indimmediate AND indpred IS NULL AND indnkeyatts = 3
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
    FROM pg_catalog.pg_class k WHERE k.oid = {keys} AND k.relnamespace <> t.relnamespace)),
  (CASE WHEN ` + hidesRows + `
    THEN format('row-level security hides messages from the role %1$I, so they would never be processed: '
      'run CREATE POLICY … TO %1$I USING (true), for that role only', current_user) END),
  (CASE WHEN (SELECT bool_and(is_key) AND bool_or(indisvalid) FROM unique_index) IS NOT TRUE THEN '` + store.InboxKeyProblem + `' END),
  ('it has rules, which can drop or alter a message: run DROP RULE ' || (SELECT string_agg(rulename, ', ' ORDER BY rulename)
    FROM pg_catalog.pg_rewrite WHERE t.relkind = 'r' AND ev_class = t.oid AND ev_enabled IN ('O', 'A'))),
  (CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = t.oid AND tgenabled IN ('O', 'A')
    AND tgtype & 7 = 7) -- The bits are 1 (FOR EACH ROW), 2 (BEFORE) and 4 (INSERT).
    THEN '` + store.InboxTriggerProblem + `' END)
) AS about (message) WHERE message IS NOT NULL
UNION ALL
SELECT format('the column %s is %s: want %s', name, pg_catalog.format_type(atttypid, atttypmod), type)
FROM t JOIN pg_catalog.pg_attribute ON attrelid = t.oid JOIN (VALUES
  ('event_id', 'text'), ('source', 'text'), ('body_hash', 'bytea'), ('run_at', 'timestamp with time zone'), ('running', 'boolean'),
  ('received_at', 'timestamp with time zone'), ('safe_until', 'timestamp with time zone'),
  ('failed_at', 'timestamp with time zone'), ('last_error', 'text'), ('header', 'bytea'), ('body', 'bytea'),
  ('ordering_key', 'text'), ('ordering_position', 'bigint'), ('held_until', 'timestamp with time zone')
) AS required (name, type) ON name = attname WHERE pg_catalog.format_type(atttypid, atttypmod) <> type`
