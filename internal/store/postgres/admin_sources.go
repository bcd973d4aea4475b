package postgres

import (
	"context"
	"slices"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxSources is how many sources are listed, and therefore in how many an event ID is looked up.
const maxSources = 1000

// Sources implements store.Admin.
func (a admin) Sources(ctx context.Context) ([]string, error) {
	return bounded(ctx, a.db, func(q store.Querier) ([]string, error) { return a.listSources(ctx, q) })
}

// listSources skips through the primary key, and reads a few of its pages per source.
func (a admin) listSources(ctx context.Context, q store.Querier) ([]string, error) {
	query := `WITH RECURSIVE found AS (
  (SELECT source FROM ` + a.table.Quoted() + ` ORDER BY source LIMIT 1)
  UNION ALL SELECT (SELECT source FROM ` + a.table.Quoted() + ` k WHERE k.source > found.source ORDER BY source LIMIT 1) FROM found WHERE source IS NOT NULL
)
SELECT ` + encodedText("source") + ` FROM found WHERE source IS NOT NULL LIMIT ` + strconv.Itoa(maxSources)
	sources, err := collectRows(ctx, q, scanEncodedText, query)
	return sources, statementError("list the sources", err)
}

// SourcesOf implements store.Admin.
func (a admin) SourcesOf(ctx context.Context, eventID string, known []string) ([]string, error) {
	return a.sourcesWhere(ctx, eventID, known, "committed OR locked")
}

// SourcesInFlight implements store.Admin.
func (a admin) SourcesInFlight(ctx context.Context, eventID string, known []string) ([]string, error) {
	return a.sourcesWhere(ctx, eventID, known, "locked AND NOT committed")
}

// sourcesWhere returns the sources in which an event meets a condition on the columns "committed" and "locked".
func (a admin) sourcesWhere(ctx context.Context, eventID string, known []string, condition string) ([]string, error) {
	query := `SELECT ` + encodedText("source") + ` FROM (
  SELECT DISTINCT jsonb_array_elements_text($2::text::jsonb) COLLATE "C" AS source, $3::text::jsonb #>> '{}' AS id) AS asked,
LATERAL (SELECT EXISTS (SELECT FROM ` + a.table.Quoted() + ` k WHERE k.source = asked.source AND k.event_id = asked.id) AS committed,
  ` + secondLock("pg_catalog.to_regclass($1::text)", "source", "id") + ` IN (SELECT l.classid::bigint << 32 | l.objid::bigint
    FROM pg_catalog.pg_locks l WHERE l.granted AND l.locktype = 'advisory' AND l.objsubid = 1
      AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())) AS locked) AS state
WHERE ` + condition + ` ORDER BY source`

	return bounded(ctx, a.db, func(q store.Querier) ([]string, error) {
		stored, err := a.listSources(ctx, q)
		if err != nil {
			return nil, err
		}
		candidates := jsonArray(slices.Concat(stored, known))
		sources, err := collectRows(ctx, q, scanEncodedText, query, a.table.Quoted(), candidates, canonjson.ASCII(eventID))
		return sources, statementError("look for an event's sources", err)
	})
}
