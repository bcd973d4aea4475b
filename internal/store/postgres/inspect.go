package postgres

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Bound limits what the statements of an inspection wait for and cost, in its own transaction: it is asked for when the
// database is in trouble, and must not add to that. Sequential scans are ruled out for the one query that goes by an
// index; without JIT, since ruling them out makes plans look expensive enough for it.
const Bound = `SELECT set_config('lock_timeout', '500ms', true), set_config('statement_timeout', '5s', true),
  set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true), set_config('max_parallel_workers_per_gather', '0', true)`

// An invalid index, which an interrupted build leaves behind, counts as missing and has to go first. The server names
// those of partitions.
const missingIndexesQuery = `
WITH RECURSIVE ` + relations + `,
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

// MissingIndexes are the statements that create what a table, or its partitions, lack of the indexes that the library
// goes by. names is what the indexes' names begin with.
func MissingIndexes(ctx context.Context, q store.Querier, t store.Table, names string) ([]string, error) {
	var missing []string
	err := eachRowOf(ctx, q, missingIndexesQuery, []any{t.Quoted(), names}, func(scan func(...any) error) error {
		var statement string
		var step int
		err := scan(&statement, &step)
		missing = append(missing, statement)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the table's indexes: %w", err)
	}
	return missing, nil
}

// Incomplete finds the oldest key that was committed and never completed, if there is one. It goes by the partial index
// on these.
func Incomplete(ctx context.Context, q store.Querier, t store.Table) (source, eventID string, found bool, err error) {
	query := `SELECT source, event_id FROM ` + t.Quoted() + ` WHERE completed_at IS NULL ORDER BY claimed_at LIMIT 1`
	err = eachRowOf(ctx, q, query, nil, func(scan func(...any) error) error {
		found = true
		return scan(&source, &eventID)
	})
	if err != nil {
		return "", "", false, fmt.Errorf("look for keys that were never completed: %w", err)
	}
	return source, eventID, found, nil
}

// vanishedQuery goes by the histograms of claimed_at, whose bounds divide the keys that ANALYZE saw into equal parts.
const vanishedQuery = `
WITH RECURSIVE ` + relations + `
SELECT coalesce(avg((claimed_at > now() - interval '1 second' * $3::text::double precision
  AND claimed_at < $2::text::timestamptz)::int), 0)::double precision
FROM relations r JOIN pg_catalog.pg_class c ON c.oid = r.oid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
JOIN pg_catalog.pg_stats s ON s.schemaname = n.nspname AND s.tablename = c.relname
CROSS JOIN LATERAL unnest(s.histogram_bounds::text::timestamptz[]) AS claimed_at
WHERE r.relkind = 'r' AND s.attname = 'claimed_at' AND NOT s.inherited`

// Vanished is the share of the keys seen by ANALYZE that are gone before their time: younger than the shortest time
// that keys are kept, and older than the oldest key that is left. It is 0 for a table that was never analysed.
func Vanished(ctx context.Context, q store.Querier, t store.Table, oldestLeft time.Time, kept time.Duration) (share float64, err error) {
	args := []any{t.Quoted(), oldestLeft.Format(time.RFC3339Nano), strconv.FormatFloat(kept.Seconds(), 'f', -1, 64)}
	err = eachRowOf(ctx, q, vanishedQuery, args, func(scan func(...any) error) error { return scan(&share) })
	if err != nil {
		return 0, fmt.Errorf("read the statistics of claimed_at: %w", err)
	}
	return share, nil
}
