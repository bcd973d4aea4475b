package postgres

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxFailedSources is how many sources FindFailures returns for one event ID.
const maxFailedSources = 100

// ListFailures implements store.Admin.
func (a admin) ListFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	failures, err := a.queryFailures(ctx, filter, eventIDContains)
	if err == nil && len(failures) == 0 {
		err = a.checkFailuresVisible(ctx)
	}
	return failures, err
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

// CountFailures implements store.Admin. Citus joins distributed tables only if they are colocated, but it joins a
// materialized result with any table.
func (a admin) CountFailures(ctx context.Context, from time.Time) ([]store.FailureCount, error) {
	query := `WITH f AS MATERIALIZED (SELECT source, event_id, first_at, last_at, CASE WHEN ` + isKeyRejection + ` THEN reason ELSE '' END AS reason
  FROM ` + a.table.Failures().Quoted() + ` f),
resolved AS MATERIALIZED (SELECT f.source, f.first_at, f.last_at FROM f JOIN ` + a.table.Quoted() + ` k ON ` + keyResolvesFailure + `)
SELECT ` + encodedText("source") + `, hour, count(*), ` + encodedTime("min(first_at)") + `
FROM (SELECT source, first_at, greatest(floor(extract(epoch FROM last_at - $1::timestamptz) / 3600), -1)::bigint AS hour
  FROM (SELECT source, first_at, last_at FROM f EXCEPT ALL TABLE resolved) AS unresolved) AS counted
GROUP BY source, hour`
	scan := func(rows *sql.Rows) (count store.FailureCount, err error) {
		var source base64Bytes
		err = rows.Scan(&source, &count.Hour, &count.Count, (*hexTime)(&count.Oldest))
		count.Source = string(source)
		return count, err
	}
	counts, err := bounded(ctx, a.db, func(q store.Querier) ([]store.FailureCount, error) {
		return collectRows(ctx, q, scan, query, timeText(from, farPast))
	})
	if err == nil && len(counts) == 0 {
		return counts, a.checkFailuresVisible(ctx)
	}
	return counts, markInaccessible(statementError("count failed events", err))
}

// checkFailuresVisible returns an error if row-level security is the reason why a query found no failures.
func (a admin) checkFailuresVisible(ctx context.Context) error {
	table, err := bounded(ctx, a.db, func(q store.Querier) (visibility, error) {
		return visibilityOf(ctx, q, a.table.Failures())
	})
	switch {
	case isForbidden(err): // Reading failures does not require access to the catalog of policies.
		return nil
	case err != nil:
		return statementError("check the policies of the failures table", err)
	case table.looksEmpty:
		fix := "run CREATE POLICY … TO " + table.role + " USING (true), for that role only"
		return store.Mark(&store.HiddenRowsError{Rows: "rows", Fix: fix}, store.ErrFailuresInaccessible)
	}
	return nil
}

// markInaccessible is for the error of a query of the failures table.
func markInaccessible(err error) error {
	if (Dialect{}).IsTableInaccessible(err) {
		return store.Mark(err, store.ErrFailuresInaccessible)
	}
	return err
}

// DeleteFailures implements store.Admin. OFFSET 0 makes Citus send the list to the shards.
func (a admin) DeleteFailures(ctx context.Context, failures []store.Failure) (int64, error) {
	given := "SELECT " + failureVersion + " FROM " + givenFailures("$1::text") + " OFFSET 0"
	query := "DELETE FROM " + a.table.Failures().Quoted() + " WHERE " + isAmong(failureVersion, given)
	deleted, err := a.keys.writeBatch(ctx, a.db.Statement.ConnPool, query, encodeFailures(failures))
	return deleted, statementError("dismiss failed events", err)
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
	return failures, markInaccessible(err)
}

// listUnresolved returns the unresolved failures that match a filter, newest first.
func (s shardedFailures) listUnresolved(ctx context.Context, filter store.Filter, eventIDMatches string) ([]store.Failure, error) {
	isListed := func(resolved bool) bool { return !resolved }
	return s.collect(ctx, filter, eventIDMatches, isListed)
}
