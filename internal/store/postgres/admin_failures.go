package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxFailedSources is how many sources FindFailures returns for one event ID.
const maxFailedSources = 100

// These conditions compare a failure's event ID with Filter.EventID.
const (
	eventIDContains = "strpos(event_id, $3::text::jsonb #>> '{}') > 0"
	eventIDEquals   = "event_id = ($3::text::jsonb #>> '{}')"
)

// ListFailures implements store.Admin.
func (a admin) ListFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	return a.queryFailures(ctx, filter, eventIDContains)
}

// FindFailures implements store.Admin.
func (a admin) FindFailures(ctx context.Context, key store.Key) ([]store.Failure, error) {
	filter := store.Filter{Source: key.Source, EventID: key.EventID, Limit: maxFailedSources}
	failures, err := a.queryFailures(ctx, filter, eventIDEquals)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failures, err
}

func (a admin) queryFailures(ctx context.Context, filter store.Filter, eventIDMatches string) ([]store.Failure, error) {
	failures, err := bounded(ctx, a.db, func(q store.Querier) ([]store.Failure, error) {
		distributed, err := eitherIsDistributed(ctx, q, a.table)
		if err != nil {
			return nil, err
		}
		if distributed {
			return shardedFailures{q: q, table: a.table}.listUnresolved(ctx, filter, eventIDMatches)
		}
		// OFFSET 0 prevents an anti join. The planner expects that to return one row, so it would ignore the LIMIT, and
		// look up the key of every failure before sorting them.
		hasNoKey := `NOT EXISTS (SELECT FROM ` + a.table.Quoted() + ` k WHERE ` + keyResolvesFailure + ` OFFSET 0)`
		return selectFailures(ctx, q, a.table, filter, eventIDMatches+" AND "+hasNoKey)
	})
	if (Dialect{}).IsTableInaccessible(err) {
		return nil, store.Mark(err, store.ErrFailuresInaccessible)
	}
	return failures, err
}

// selectFailures returns the failures that match a filter, newest first. The condition must compare the event ID.
func selectFailures(ctx context.Context, q store.Querier, table store.Table, filter store.Filter, condition string) ([]store.Failure, error) {
	args := []any{timeText(filter.Since, farPast), canonjson.ASCII(filter.Source), canonjson.ASCII(filter.EventID), strconv.Itoa(filter.Limit)}
	afterCursor, args := cursorCondition(filter.Before, "last_at", args)
	hasComponent, args := componentCondition(filter, args)
	query := `SELECT ` + encodedText(`json_build_object('source', source, 'event_id', event_id, 'times', times, 'first', `+asUnixMicros("first_at")+`,
  'last', `+asUnixMicros("last_at")+`, 'reason', reason)::text`) + `
FROM ` + table.Failures().Quoted() + ` f
WHERE last_at >= $1::text::timestamptz AND ` + afterCursor + ` AND ($2::text::jsonb #>> '{}') IN ('', source)
  AND ` + hasComponent + ` AND ` + condition + `
ORDER BY last_at DESC, source DESC, event_id DESC LIMIT $4::text::bigint`
	failures, err := collectRows(ctx, q, scanFailure, query, args...)
	return failures, statementError("list failed events", err)
}

func scanFailure(rows *sql.Rows) (store.Failure, error) {
	var object base64Bytes
	if err := rows.Scan(&object); err != nil {
		return store.Failure{}, err
	}
	var row struct {
		Source  string     `json:"source"`
		EventID string     `json:"event_id"`
		Times   int64      `json:"times"`
		First   unixMicros `json:"first"`
		Last    unixMicros `json:"last"`
		Reason  string     `json:"reason"`
	}
	if err := json.Unmarshal(object, &row); err != nil {
		return store.Failure{}, fmt.Errorf("read a failure: %w", err)
	}
	return store.Failure{
		Key:    store.Key{Source: row.Source, EventID: row.EventID},
		Times:  row.Times,
		First:  row.First.time(),
		Last:   row.Last.time(),
		Reason: row.Reason,
	}, nil
}
