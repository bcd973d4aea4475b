package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxKeysPerHour is roughly how many keys of each hour are counted. In a busier table, only the first minutes of each
// hour are counted, and the result is extrapolated.
const maxKeysPerHour = 20_000

const minutesPerHour = 60

// CountByHour implements store.Admin.
func (a admin) CountByHour(ctx context.Context) (store.HourlyCounts, error) {
	return bounded(ctx, a.db, func(q store.Querier) (store.HourlyCounts, error) {
		minutes, err := a.minutesToCount(ctx, q)
		if err != nil {
			return store.HourlyCounts{}, err
		}
		counts, err := a.countFirstMinutes(ctx, q, minutes)
		if err != nil {
			return store.HourlyCounts{}, err
		}
		return store.HourlyCounts{Counts: counts, Exact: minutes == minutesPerHour}, nil
	})
}

// minutesToCount returns how many minutes of each hour can be counted, based on the rate of the last minute.
func (a admin) minutesToCount(ctx context.Context, q store.Querier) (int64, error) {
	query := `SELECT count(*) FROM ` + a.table.Quoted() + ` WHERE claimed_at > now() - interval '1 minute'`
	var keysPerMinute int64
	if err := forEachRow(ctx, q, scanInto(&keysPerMinute), query); err != nil {
		return 0, statementError("count the keys of the last minute", err)
	}
	minutes := maxKeysPerHour / max(keysPerMinute, 1)
	return min(max(minutes, 1), minutesPerHour), nil
}

// countFirstMinutes counts the keys in the first minutes of each hour, and extrapolates to the whole hour. Each hour
// has its own subquery, because Citus does not support a lateral join with a series.
func (a admin) countFirstMinutes(ctx context.Context, q store.Querier, minutes int64) ([]store.SourceHour, error) {
	now, err := readClock(ctx, q)
	if err != nil {
		return nil, err
	}
	hours := make([]string, 24)
	for i := range hours {
		start := now.Truncate(time.Hour).Add(time.Duration(i-23) * time.Hour)
		end := start.Add(time.Duration(minutes) * time.Minute)
		hours[i] = fmt.Sprintf(`SELECT source, %d::bigint AS hour, count(*) AS keys FROM %s WHERE claimed_at >= '%s' AND claimed_at < '%s' GROUP BY source`,
			start.Unix(), a.table.Quoted(), timeText(start, farPast), timeText(end, farFuture))
	}
	query := `SELECT ` + encodedText("source") + `, hour, keys FROM (` + unionAll(hours) + `) AS counted`
	scan := func(rows *sql.Rows) (store.SourceHour, error) {
		var source base64Bytes
		var hour, keys int64
		if err := rows.Scan(&source, &hour, &keys); err != nil {
			return store.SourceHour{}, err
		}
		return store.SourceHour{Source: string(source), Hour: time.Unix(hour, 0).UTC(), Keys: keys * minutesPerHour / minutes}, nil
	}
	counts, err := collectRows(ctx, q, scan, query)
	return counts, statementError("count the keys of each hour", err)
}
