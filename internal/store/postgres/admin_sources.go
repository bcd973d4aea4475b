package postgres

import (
	"context"
	"slices"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Sources implements store.Admin.
func (a admin) Sources(ctx context.Context) ([]string, error) {
	return bounded(ctx, a.db, func(q store.Querier) ([]string, error) { return a.listSources(ctx, q) })
}

// listSources skips through the primary key, and reads a few of its pages per source.
func (a admin) listSources(ctx context.Context, q store.Querier) ([]string, error) {
	distributed, err := isDistributed(ctx, q, a.table)
	if err != nil {
		return nil, err
	}
	if distributed {
		return a.listSourcesOneByOne(ctx, q)
	}
	query := `WITH RECURSIVE found AS (
  (SELECT source FROM ` + a.table.Quoted() + ` ORDER BY source LIMIT 1)
  UNION ALL SELECT (SELECT source FROM ` + a.table.Quoted() + ` k WHERE k.source > found.source ORDER BY source LIMIT 1) FROM found WHERE source IS NOT NULL
)
SELECT ` + encodedText("source") + ` FROM found WHERE source IS NOT NULL LIMIT ` + strconv.Itoa(store.MaxSources)
	sources, err := collectRows(ctx, q, scanEncodedText, query)
	return sources, statementError("list the sources", err)
}

// listSourcesOneByOne runs one statement per source, because Citus does not support the recursive query.
func (a admin) listSourcesOneByOne(ctx context.Context, q store.Querier) ([]string, error) {
	var sources []string
	condition := "source >= ($1::text::jsonb #>> '{}')"
	var previous string
	for len(sources) < store.MaxSources {
		query := `SELECT ` + encodedText("source") + ` FROM ` + a.table.Quoted() + ` WHERE ` + condition + ` ORDER BY source LIMIT 1`
		next, err := collectRows(ctx, q, scanEncodedText, query, canonjson.ASCII(previous))
		if err != nil {
			return nil, statementError("list the sources", err)
		}
		if len(next) == 0 {
			break
		}
		previous = next[0]
		sources = append(sources, previous)
		condition = "source > ($1::text::jsonb #>> '{}')"
	}
	return sources, nil
}

// SourcesOf implements store.Admin.
func (a admin) SourcesOf(ctx context.Context, eventID string, known []string) ([]string, error) {
	found, err := a.locateEvent(ctx, eventID, known)
	if err != nil {
		return nil, err
	}
	sources := slices.Concat(found.committed, found.locked)
	slices.Sort(sources)
	return slices.Compact(sources), nil
}

// SourcesInFlight implements store.Admin.
func (a admin) SourcesInFlight(ctx context.Context, eventID string, known []string) ([]string, error) {
	found, err := a.locateEvent(ctx, eventID, known)
	if err != nil {
		return nil, err
	}
	isCommitted := func(source string) bool { return slices.Contains(found.committed, source) }
	return slices.DeleteFunc(found.locked, isCommitted), nil
}

// eventSources lists the sources in which an event has a committed row, and those in which its key is locked.
type eventSources struct{ committed, locked []string }

var lockedSourcesQuery = `SELECT ` + encodedText("source") + ` FROM (
  SELECT DISTINCT jsonb_array_elements_text($1::text::jsonb) COLLATE "C" AS source, $2::text::jsonb #>> '{}' AS id) AS candidates
WHERE ` + secondLock("pg_catalog.to_regclass($3::text)", "source", "id") + ` IN (SELECT l.classid::bigint << 32 | l.objid::bigint
  FROM pg_catalog.pg_locks l WHERE l.granted AND l.locktype = 'advisory' AND l.objsubid = 1
    AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()))
ORDER BY source`

// locateEvent reads the locks before the rows, so that it does not miss an event that commits in between. They are
// separate statements because Citus has the locks on the coordinator, and the rows on a worker.
func (a admin) locateEvent(ctx context.Context, eventID string, known []string) (eventSources, error) {
	committedQuery := `SELECT ` + encodedText("source") + ` FROM ` + a.table.Quoted() + `
WHERE source = ANY(ARRAY(SELECT jsonb_array_elements_text($1::text::jsonb))) AND event_id = ($2::text::jsonb #>> '{}')`

	return bounded(ctx, a.db, func(q store.Querier) (eventSources, error) {
		stored, err := a.listSources(ctx, q)
		if err != nil {
			return eventSources{}, err
		}
		candidates := jsonArray(slices.Concat(stored, known))
		id := canonjson.ASCII(eventID)
		locked, err := collectRows(ctx, q, scanEncodedText, lockedSourcesQuery, candidates, id, a.table.Quoted())
		if err != nil {
			return eventSources{}, statementError("find the sources of an event", err)
		}
		committed, err := collectRows(ctx, q, scanEncodedText, committedQuery, candidates, id)
		return eventSources{committed: committed, locked: locked}, statementError("find the sources of an event", err)
	})
}
