package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// failurePageSize is how many failures one statement looks up in the key table.
const failurePageSize = 1000

// shardedFailures reads and sweeps the failures when Citus distributes the failures table, the key table or both. It
// never joins the two tables, which Citus allows only if they are colocated.
type shardedFailures struct {
	q     store.Querier
	table store.Table
}

// eitherIsDistributed reports whether a table's failures need shardedFailures.
func eitherIsDistributed(ctx context.Context, q store.Querier, table store.Table) (bool, error) {
	const format = "logicalrelid IN (pg_catalog.to_regclass('%s'), pg_catalog.to_regclass('%s'))"
	return citusHasTable(ctx, q, fmt.Sprintf(format, table.Quoted(), table.Failures().Quoted()))
}

// listUnresolved returns the unresolved failures that match a filter, newest first.
func (s shardedFailures) listUnresolved(ctx context.Context, filter store.Filter, eventIDMatches string) ([]store.Failure, error) {
	isListed := func(resolved bool) bool { return !resolved }
	return s.collect(ctx, filter, eventIDMatches, isListed)
}

// sweep deletes one batch each of excess, expired and resolved failures, and returns their number.
func (s shardedFailures) sweep(ctx context.Context, isExpired string) (int64, error) {
	isObsolete := func(resolved bool) bool { return resolved }
	resolved, err := s.collect(ctx, store.Filter{Limit: failureDeleteLimit}, eventIDContains, isObsolete)
	if err != nil {
		return 0, err
	}
	expired := fmt.Sprintf("SELECT %s FROM %s WHERE %s LIMIT %d", failureVersion, s.table.Failures().Quoted(), isExpired, failureDeleteLimit)
	given := "SELECT " + failureVersion + " FROM " + givenFailures(stringLiteral(encodeFailures(resolved)))
	return s.delete(ctx, excessFailures(s.table, failureVersion), expired, given)
}

// trim deletes one batch of excess failures, and returns their number.
func (s shardedFailures) trim(ctx context.Context) (int64, error) {
	return s.delete(ctx, excessFailures(s.table, failureVersion))
}

// failureVersion identifies a row as it was read. It no longer matches once the event fails again.
const failureVersion = "source, event_id, times"

// delete deletes the rows whose failureVersion is returned by any of the queries.
func (s shardedFailures) delete(ctx context.Context, queries ...string) (int64, error) {
	name := s.table.Failures().Quoted()
	chosen := "(" + failureVersion + ") IN (SELECT " + failureVersion + " FROM (" + unionAll(queries) + ") AS chosen OFFSET 0)"
	distributed, err := isDistributed(ctx, s.q, s.table.Failures())
	if err != nil {
		return 0, err
	}
	if !distributed {
		return deleteFailures(ctx, s.q, s.table, "SELECT ctid FROM "+name+" WHERE "+chosen)
	}
	result, err := s.q.ExecContext(ctx, "DELETE FROM "+name+" WHERE "+chosen)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// collect pages through the failures that match a filter, until it has found filter.Limit that keep accepts.
func (s shardedFailures) collect(ctx context.Context, filter store.Filter, eventIDMatches string, keep func(resolved bool) bool) ([]store.Failure, error) {
	var kept []store.Failure
	next := filter
	next.Limit = failurePageSize
	for len(kept) < filter.Limit {
		page, err := selectFailures(ctx, s.q, s.table, next, eventIDMatches)
		if err != nil {
			return nil, err
		}
		resolved, err := s.findResolved(ctx, page)
		if err != nil {
			return nil, err
		}
		for _, failure := range page {
			if keep(resolved[failure.Key]) && len(kept) < filter.Limit {
				kept = append(kept, failure)
			}
		}
		if len(page) < failurePageSize {
			break
		}
		last := page[len(page)-1]
		next.Before = store.Cursor{Time: last.Last, Key: last.Key}
	}
	return kept, nil
}

// findResolved returns the keys of the failures that a committed key has resolved. It runs its query even if failures
// is empty, so that a missing key table is always an error.
func (s shardedFailures) findResolved(ctx context.Context, failures []store.Failure) (map[store.Key]bool, error) {
	query := `WITH f AS MATERIALIZED (SELECT source, event_id, last_at, reason FROM ` + givenFailures("$1::text") + `)
SELECT ` + encodedText("k.source") + `, ` + encodedText("k.event_id") + ` FROM f JOIN ` + s.table.Quoted() + ` k ON ` + keyResolvesFailure
	resolved := make(map[store.Key]bool)
	scan := func(rows *sql.Rows) error {
		var source, eventID base64Bytes
		if err := rows.Scan(&source, &eventID); err != nil {
			return err
		}
		resolved[store.Key{Source: string(source), EventID: string(eventID)}] = true
		return nil
	}
	if err := forEachRow(ctx, s.q, scan, query, encodeFailures(failures)); err != nil {
		return nil, statementError("look up the keys of failed events", err)
	}
	return resolved, nil
}

// givenFailures returns a FROM item that decodes an SQL expression holding the result of encodeFailures.
func givenFailures(encoded string) string {
	return `jsonb_to_recordset(` + encoded + `::jsonb) AS given (source text, event_id text, times bigint, last_at timestamptz, reason text)`
}

func encodeFailures(failures []store.Failure) string {
	rows := make([]map[string]any, len(failures))
	for i, f := range failures {
		rows[i] = map[string]any{
			"source":   f.Key.Source,
			"event_id": f.Key.EventID,
			"times":    f.Times,
			"last_at":  timeText(f.Last, time.Time{}),
			"reason":   f.Reason,
		}
	}
	return canonjson.ASCII(rows)
}
