package sqlbase

import (
	"context"
	"database/sql"
	"math"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// keysPerStatement is roughly how many keys each statement reads when the whole table is counted.
const keysPerStatement = 10_000

// sourceGroup describes the keys of one source among those that a statement has read.
type sourceGroup struct {
	source string
	keys   int64
	oldest time.Time
	newest time.Time
}

// groupBySource groups the keys of a FROM clause, which may be followed by a WHERE clause.
func (r Reader) groupBySource(from string, args []any) ([]sourceGroup, error) {
	query := Query{
		Operation: "count the keys of each source",
		SQL: "SELECT " + unindexedSource + ", COUNT(*), " + selectTime("MIN(claimed_at)") + ", " + selectTime("MAX(claimed_at)") +
			" FROM " + from + " GROUP BY 1",
		Args: args,
	}
	return collectRows(r, query, func(rows *sql.Rows) (sourceGroup, error) {
		var group sourceGroup
		var oldest, newest storedTime
		err := rows.Scan(&group.source, &group.keys, &oldest, &newest)
		group.oldest = oldest.time()
		group.newest = newest.time()
		return group, err
	})
}

// groupClaims returns the groups of all keys claimed in a period. A source may have several groups.
func (a Admin) groupClaims(ctx context.Context, period Condition) ([]sourceGroup, error) {
	return collectInParts(ctx, a, "claimed_at", period, func(r Reader, part Condition) ([]sourceGroup, error) {
		return r.groupBySource(a.Keys.Name+" WHERE "+part.SQL, part.args)
	})
}

// countOverdue returns the number of keys per source that have been eligible for deletion for at least grace.
func (a Admin) countOverdue(ctx context.Context, retention store.RetentionPolicy, grace time.Duration) (map[string]int64, error) {
	const noLimit = math.MaxInt
	pastMinimum := pastRetention(a.Clock, retention.Minimum, grace)
	withExpiry, err := collectInParts(ctx, a, "expires_at", expired(a.Clock, grace), func(r Reader, part Condition) ([]store.SourceCount, error) {
		return r.countAsOverdue(part.and(pastMinimum), noLimit)
	})
	if err != nil {
		return nil, err
	}
	withoutExpiry, err := Read(ctx, a, func(r Reader) ([]store.SourceCount, error) {
		return r.countAsOverdue(overdueWithoutExpiry(a.Clock, retention, grace), noLimit)
	})
	if err != nil {
		return nil, err
	}
	return sumBySource(withExpiry, withoutExpiry), nil
}

// sumBySource returns the number of overdue keys of each source.
func sumBySource(counts ...[]store.SourceCount) map[string]int64 {
	overdue := make(map[string]int64)
	for _, count := range slices.Concat(counts...) {
		overdue[count.Source] += count.Overdue
	}
	return overdue
}

// overdueWithoutExpiry is the part of [Overdue] that matches keys without an expiry time. A query for the other part
// needs only an index on MySQL, unless there is a minimum retention.
func overdueWithoutExpiry(clock Clock, retention store.RetentionPolicy, grace time.Duration) Condition {
	return Condition{SQL: "expires_at IS NULL"}.and(Overdue(clock, retention, grace))
}

// countAsOverdue counts up to limit keys that match a condition, by source. It sets only SourceCount.Overdue.
func (r Reader) countAsOverdue(where Condition, limit int) ([]store.SourceCount, error) {
	keys := "SELECT source FROM " + r.Keys.Name + " WHERE " + where.SQL + " LIMIT ?"
	query := Query{
		Operation: "count expired keys",
		SQL:       "SELECT source, COUNT(*) FROM (" + keys + ") AS k GROUP BY source",
		Args:      where.ArgsWith(limit),
	}
	return collectRows(r, query, func(rows *sql.Rows) (count store.SourceCount, err error) {
		err = rows.Scan(&count.Source, &count.Overdue)
		return count, err
	})
}

// collectInParts divides a range of an indexed time column into parts of about keysPerStatement keys. It calls query
// for each part in a separate transaction.
func collectInParts[T any](ctx context.Context, a Admin, column string, whole Condition, query func(Reader, Condition) ([]T, error)) ([]T, error) {
	var all []T
	remaining := whole
	for {
		var last storedTime
		found, err := Read(ctx, a, func(r Reader) (_ []T, err error) {
			last, err = r.timeAtOffset(column, ascending, remaining, keysPerStatement)
			switch {
			case err != nil:
				return nil, err
			case last == "":
				return query(r, remaining)
			}
			// The narrower bounds come first, so that SQLite uses them for the index scan.
			return query(r, holds(column+" <=", string(last)).and(remaining))
		})
		if err != nil {
			return nil, err
		}
		all = append(all, found...)
		if last == "" {
			return all, nil
		}
		remaining = holds(column+" >", string(last)).and(whole)
	}
}

// earliest returns the earlier of two times, ignoring a zero time.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

func latest(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
