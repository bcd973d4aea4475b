package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// maxPrefixMatches is how many keys a prefix search reads. The primary key is not ordered by time, so they must all
	// be read and sorted.
	maxPrefixMatches = 5000

	// windowGrowth is the factor by which each time window of a search reaches further back than the previous one.
	windowGrowth = 4
)

// ListKeys implements store.Admin. The table has indexes on the key and on the claim time, but none for substrings.
func (a admin) ListKeys(ctx context.Context, filter store.Filter) (store.KeyPage, error) {
	return bounded(ctx, a.db, func(q store.Querier) (store.KeyPage, error) {
		if filter.Limit <= 0 {
			return store.KeyPage{}, nil
		}
		if filter.MatchesAllKeys() {
			return a.searchNewest(ctx, q, filter)
		}
		keys, conclusive, err := a.searchByPrefix(ctx, q, filter)
		if err != nil {
			return store.KeyPage{}, err
		}
		if conclusive {
			return store.KeyPage{Keys: keys}, nil
		}
		return a.searchNewest(ctx, q, filter)
	})
}

// searchByPrefix uses the primary key. Its result is inconclusive if too many keys have the prefix, or if none has.
func (a admin) searchByPrefix(ctx context.Context, q store.Querier, filter store.Filter) (keys []store.KeySummary, conclusive bool, err error) {
	sources := []string{filter.Source}
	if filter.Source == "" {
		sources, err = a.listSources(ctx, q)
		if err != nil {
			return nil, false, err
		}
	}
	if filter.EventID == "" && len(sources) == store.MaxSources {
		return nil, false, nil // Only the search by time covers the remaining sources.
	}
	args := []any{jsonArray(sources), canonjson.ASCII(filter.EventID), timeText(filter.Since, farPast), strconv.Itoa(filter.Limit)}
	afterCursor, args := cursorCondition(filter.Before, "claimed_at", args)
	hasComponent, args := componentCondition(filter, args)
	query := `WITH near AS MATERIALIZED (
  SELECT source, event_id, claimed_at FROM ` + a.table.Quoted() + `
  WHERE source = ANY(ARRAY(SELECT jsonb_array_elements_text($1::text::jsonb)))
    AND event_id >= ($2::text::jsonb #>> '{}') AND event_id <= ($2::text::jsonb #>> '{}') || chr(1114111) -- the highest code point
  LIMIT ` + strconv.Itoa(maxPrefixMatches+1) + `
), chosen AS (
  SELECT ` + summaryColumns(filter) + ` FROM ` + a.table.Quoted() + ` JOIN (SELECT source, event_id FROM near
    WHERE claimed_at >= $3::text::timestamptz AND ` + afterCursor + ` AND ` + hasComponent + `
    ` + newestKeysFirst + ` LIMIT $4::text::bigint) AS newest USING (source, event_id)
)
SELECT (SELECT count(*) FROM near), ` + summaryJSON + ` FROM (SELECT 1) AS one LEFT JOIN chosen ON true ` + newestKeysFirst

	var matches int
	scan := func(rows *sql.Rows) error {
		var summary base64Bytes
		if err := rows.Scan(&matches, &summary); err != nil {
			return err
		}
		if summary == nil { // An empty page has one row, for the count.
			return nil
		}
		key, err := decodeSummary(summary)
		if err != nil {
			return err
		}
		keys = append(keys, key)
		return nil
	}
	if err := forEachRow(ctx, q, scan, query, args...); err != nil {
		return nil, false, statementError("search by key", err)
	}
	tooMany := matches > maxPrefixMatches
	mayBeSubstring := matches == 0 && filter.EventID != ""
	return keys, !tooMany && !mayBeSubstring, nil
}

// searchNewest reads growing time windows, newest first, until the page is full or the budget is spent.
func (a admin) searchNewest(ctx context.Context, q store.Querier, filter store.Filter) (store.KeyPage, error) {
	var budget searchBudget
	var keys []store.KeySummary
	window := filter
	for reach := time.Minute; ; reach *= windowGrowth {
		queryStart := time.Now()
		newest := filter.Before.Time
		if newest.IsZero() || newest.After(queryStart) {
			newest = queryStart
		}
		window.Since = newest.Add(-reach)
		cannotGrow := reach > math.MaxInt64/windowGrowth
		isLastWindow := window.Since.Before(filter.Since) || window.Since.Before(farPast) || cannotGrow
		if isLastWindow {
			window.Since = filter.Since
		}
		window.Limit = filter.Limit - len(keys)

		found, err := a.searchWindow(ctx, q, window)
		if err != nil {
			return store.KeyPage{}, err
		}
		keys = append(keys, found...)

		budget.spend(time.Since(queryStart))
		switch {
		case len(keys) == filter.Limit:
			return store.KeyPage{Keys: keys, SearchedBackTo: keys[len(keys)-1].ClaimedAt}, nil
		case isLastWindow:
			return store.KeyPage{Keys: keys}, nil
		case !budget.allowsNextWindow():
			return store.KeyPage{Keys: keys, SearchedBackTo: window.Since}, nil
		}
		window.Before = store.Cursor{Time: window.Since}
	}
}

// searchWindow uses the index on the claim time, and matches the event ID as a substring.
func (a admin) searchWindow(ctx context.Context, q store.Querier, window store.Filter) ([]store.KeySummary, error) {
	args := []any{timeText(window.Since, farPast), strconv.Itoa(window.Limit)}
	afterCursor, args := cursorCondition(window.Before, "claimed_at", args)
	hasComponent, args := componentCondition(window, args)
	query := `SELECT ` + summaryJSON + ` FROM (SELECT ` + summaryColumns(window) + ` FROM ` + a.table.Quoted() + `
  WHERE claimed_at >= $1::text::timestamptz AND ` + afterCursor + ` AND ` + hasComponent
	if window.Source != "" {
		args = append(args, canonjson.ASCII(window.Source))
		query += fmt.Sprintf(" AND source = ($%d::text::jsonb #>> '{}')", len(args))
	}
	if window.EventID != "" {
		args = append(args, canonjson.ASCII(window.EventID))
		query += fmt.Sprintf(" AND strpos(event_id, $%d::text::jsonb #>> '{}') > 0", len(args))
	}
	query += ` ` + newestKeysFirst + ` LIMIT $2::text::bigint) AS chosen ` + newestKeysFirst

	keys, err := collectRows(ctx, q, scanSummary, query, args...)
	return keys, statementError("search by time", err)
}

const newestKeysFirst = "ORDER BY claimed_at DESC, source DESC, event_id DESC"

// summaryColumns returns the select list that summaryJSON reads.
func summaryColumns(filter store.Filter) string {
	const withoutBody = "source, event_id, claimed_at, completed_at, response_status"
	if filter.OmitBodies {
		return withoutBody + ", NULL::bytea AS response_raw"
	}
	return withoutBody + ", response_raw"
}

// summaryJSON encodes the summaryColumns of the relation "chosen" as one column that all drivers read the same way.
var summaryJSON = `CASE WHEN chosen.source IS NOT NULL THEN ` + encodedText(`json_build_object('source', source, 'event_id', event_id,
  'claimed', `+asUnixMicros("claimed_at")+`, 'complete', completed_at IS NOT NULL, 'status', response_status, 'bytes', coalesce(octet_length(response_raw), 0),
  'prefix', translate(encode(substring(response_raw FROM 1 FOR 240), 'base64'), E'\n', ''))::text`) + ` END`

func scanSummary(rows *sql.Rows) (store.KeySummary, error) {
	var summary base64Bytes
	if err := rows.Scan(&summary); err != nil {
		return store.KeySummary{}, err
	}
	return decodeSummary(summary)
}

// decodeSummary decodes a value of summaryJSON.
func decodeSummary(summary []byte) (store.KeySummary, error) {
	var row struct {
		Source     string     `json:"source"`
		EventID    string     `json:"event_id"`
		ClaimedAt  unixMicros `json:"claimed"`
		Complete   bool       `json:"complete"`
		Status     *int16     `json:"status"`
		BodySize   int64      `json:"bytes"`
		BodyPrefix []byte     `json:"prefix"`
	}
	if err := json.Unmarshal(summary, &row); err != nil {
		return store.KeySummary{}, fmt.Errorf("read a key: %w", err)
	}
	return store.KeySummary{
		Key:        store.Key{Source: row.Source, EventID: row.EventID},
		ClaimedAt:  row.ClaimedAt.time(),
		Complete:   row.Complete,
		Status:     row.Status,
		BodySize:   row.BodySize,
		BodyPrefix: row.BodyPrefix,
	}, nil
}
