package sqlbase

import (
	"context"
	"database/sql"
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxFailedSources is how many sources FindFailures returns for one event ID.
const maxFailedSources = 100

// ListFailures implements store.Admin.
func (a Admin) ListFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	where := withinTimes("last_at", filter).and(unindexedSourceIs(filter.Source)).and(eventIDContains(filter.EventID))
	return a.queryFailures(ctx, where.and(a.hasComponent(filter)), max(filter.Limit, 0))
}

// FindFailures implements store.Admin.
func (a Admin) FindFailures(ctx context.Context, key store.Key) ([]store.Failure, error) {
	where := holds("event_id =", key.EventID)
	if key.Source != "" {
		where = where.and(holds("source =", key.Source))
	}
	failures, err := a.queryFailures(ctx, where, maxFailedSources)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failures, err
}

// queryFailures may read the whole failures table, whose size is limited.
func (a Admin) queryFailures(ctx context.Context, where Condition, limit int) ([]store.Failure, error) {
	query := Query{
		Operation: "list failed events",
		SQL: "SELECT source, event_id, times, " + selectTime("first_at") + ", " + selectTime("last_at") + ", reason" +
			" FROM " + a.FailuresTable + " AS f WHERE " + where.SQL + " AND " + IsUnresolved(a.Keys.Name) + newestFirst("last_at") + " LIMIT ?",
		Args: where.ArgsWith(limit),
	}
	failures, err := ReadBounded(ctx, a, func(r Reader) ([]store.Failure, error) { return collectRows(r, query, scanFailure) })
	if err != nil && a.Store.IsTableInaccessible(err) {
		return nil, store.Mark(err, store.ErrFailuresInaccessible)
	}
	return failures, err
}

func scanFailure(rows *sql.Rows) (store.Failure, error) {
	var failure store.Failure
	var first, last storedTime
	err := rows.Scan(&failure.Key.Source, &failure.Key.EventID, &failure.Times, &first, &last, &failure.Reason)
	failure.First = first.time()
	failure.Last = last.time()
	return failure, err
}
