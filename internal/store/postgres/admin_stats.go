package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Stats implements store.Admin.
func (a admin) Stats(ctx context.Context, params store.StatsParams) (store.Stats, error) {
	return readStats(ctx, a.pool(), a.table, params)
}

// CountOverdue implements store.Admin.
func (a admin) CountOverdue(ctx context.Context, retention store.RetentionPolicy) ([]store.SourceCount, error) {
	stats, err := a.Stats(ctx, store.StatsParams{MaxPages: math.MaxInt64, Retention: retention})
	if err != nil {
		return nil, err
	}
	return stats.SourceCounts(), nil
}

// Storage implements store.Admin.
func (a admin) Storage(ctx context.Context) (store.Storage, error) {
	return readStorage(ctx, a.pool(), a.table)
}

// readStats reads a fixed number of randomly chosen pages, so its duration does not depend on the table's size.
func readStats(ctx context.Context, q store.Querier, table store.Table, params store.StatsParams) (store.Stats, error) {
	storage, err := readStorage(ctx, q, table)
	if err != nil {
		return store.Stats{}, err
	}
	stats := store.Stats{Pages: storage.Pages, Bytes: storage.TableBytes + storage.IndexBytes}
	stats.At, err = readClock(ctx, q)
	if err != nil {
		return store.Stats{}, err
	}
	stats.Exact = stats.Pages <= params.MaxPages
	stats.PagesRead = min(stats.Pages, params.MaxPages)

	fraction := min(1, float64(params.MaxPages)/float64(max(stats.Pages, 1)))
	args := []any{fmt.Sprint(100 * fraction), canonjson.ASCII(params.Retention.Fallback), params.Grace.String(), canonjson.ASCII(params.Retention.Minimum)}
	samples, err := collectRows(ctx, q, scanSourceSample, sampleQuery(table), args...)
	if err != nil {
		return store.Stats{}, fmt.Errorf("read a sample of the table: %w", err)
	}
	extrapolate(&stats, samples, fraction)
	return stats, nil
}

// sourceSample is a row of sampleQuery. Its counts cover only the sampled pages.
type sourceSample struct {
	store.SourceStats

	responses     int64
	responseBytes int64

	// keysByHour is indexed by the Unix time at which the hour starts.
	keysByHour map[int64]int64
}

func scanSourceSample(rows *sql.Rows) (sourceSample, error) {
	var s sourceSample
	var retentionSeconds float64
	var oldest, newest sql.NullTime
	var keysByHour []byte
	err := rows.Scan(&s.Source, &s.Keys, &s.LastDay, &s.Overdue, &retentionSeconds, &oldest, &newest, &s.responses, &s.responseBytes, &keysByHour)
	if err != nil {
		return sourceSample{}, err
	}
	s.LongestRetention = fromSeconds(retentionSeconds)
	s.Oldest = oldest.Time
	s.Newest = newest.Time
	if err := json.Unmarshal(keysByHour, &s.keysByHour); err != nil {
		return sourceSample{}, err
	}
	return s, nil
}

// extrapolate fills in the counts of stats from the samples of a fraction of the table.
func extrapolate(stats *store.Stats, samples []sourceSample, fraction float64) {
	scale := func(sampled int64) int64 { return int64(float64(sampled) / fraction) }
	keysByHour := make(map[int64]int64)
	for _, sample := range samples {
		source := sample.SourceStats
		source.Keys = scale(source.Keys)
		source.LastDay = scale(source.LastDay)
		source.Overdue = scale(source.Overdue)
		stats.Sources = append(stats.Sources, source)

		stats.Keys += source.Keys
		stats.Oldest = earliest(stats.Oldest, source.Oldest)
		stats.Responses += scale(sample.responses)
		stats.ResponseBytes += scale(sample.responseBytes)
		for hour, keys := range sample.keysByHour {
			keysByHour[hour] += scale(keys)
		}
	}

	firstHour := stats.At.Truncate(time.Hour).Add(-23 * time.Hour)
	for i := range 24 {
		hour := firstHour.Add(time.Duration(i) * time.Hour)
		stats.Hours = append(stats.Hours, store.HourCount{Hour: hour, Keys: keysByHour[hour.Unix()]})
	}
}

// earliest returns the earlier of two times, ignoring a zero time.
func earliest(a, b time.Time) time.Time {
	switch {
	case b.IsZero():
		return a
	case a.IsZero(), b.Before(a):
		return b
	}
	return a
}

// readClock returns the time on the server's clock.
func readClock(ctx context.Context, q store.Querier) (time.Time, error) {
	var now hexTime
	if err := forEachRow(ctx, q, scanInto(&now), "SELECT "+encodedTime("now()")); err != nil {
		return time.Time{}, fmt.Errorf("read the server's clock: %w", err)
	}
	return time.Time(now), nil
}

// sampleQuery reads $1 percent of the pages. TABLESAMPLE SYSTEM reads no other pages, and the responses are not
// fetched. $2 and $4 are the fallback and minimum retentions, and $3 is the grace period.
func sampleQuery(table store.Table) string {
	return `
SELECT source, sum(keys)::bigint, sum(last_day)::bigint, sum(overdue)::bigint, coalesce(max(retention), 0)::double precision, min(oldest), max(newest), sum(responses)::bigint,
       sum(bytes)::bigint, coalesce(json_object_agg(hour, keys) FILTER (WHERE hour IS NOT NULL), '{}')::text
FROM (
  SELECT source, count(*) AS keys, count(*) FILTER (WHERE claimed_at > now() - interval '1 day') AS last_day,
         count(*) FILTER (WHERE now() - $3::text::interval >
           coalesce(expires_at, CASE WHEN claimed_at < now() THEN claimed_at + ` + retentionOf("$2::text::jsonb") + ` END)
           AND (claimed_at > now() - $3::text::interval - nullif(` + retentionOf("$4::text::jsonb") + `, '0')) IS NOT TRUE) AS overdue,
         max(extract(epoch FROM expires_at - claimed_at)) FILTER (WHERE expires_at > now() AND isfinite(expires_at) AND isfinite(claimed_at)) AS retention,
         min(claimed_at) FILTER (WHERE claimed_at BETWEEN 'epoch' AND now()) AS oldest,
         max(claimed_at) FILTER (WHERE claimed_at BETWEEN 'epoch' AND now()) AS newest, count(response_status) AS responses,
         coalesce(sum(pg_column_size(response_header)), 0) + coalesce(sum(pg_column_size(response_raw)), 0) AS bytes,
         CASE WHEN claimed_at BETWEEN now() - interval '1 day' AND now()
              THEN extract(epoch FROM date_trunc('hour', claimed_at AT TIME ZONE 'UTC'))::bigint END AS hour
  FROM ` + table.Quoted() + ` TABLESAMPLE SYSTEM ($1::text::real)
  GROUP BY source, hour
) AS hours
GROUP BY source ORDER BY sum(keys) DESC, source`
}

const storageQuery = `
WITH RECURSIVE ` + relationsCTE + `
SELECT coalesce(sum(pg_catalog.pg_relation_size(oid)), 0)::bigint / current_setting('block_size')::bigint,
       coalesce(sum(pg_catalog.pg_table_size(oid)), 0)::bigint, coalesce(sum(pg_catalog.pg_indexes_size(oid)), 0)::bigint,
       coalesce(sum(pg_catalog.pg_stat_get_tuples_updated(oid)), 0)::bigint, coalesce(sum(pg_catalog.pg_stat_get_tuples_hot_updated(oid)), 0)::bigint,
       coalesce(sum(pg_catalog.pg_stat_get_dead_tuples(oid)), 0)::bigint
FROM relations WHERE relkind = 'r'`

func readStorage(ctx context.Context, q store.Querier, table store.Table) (store.Storage, error) {
	distributed, err := IsDistributed(ctx, q, table)
	if err != nil {
		return store.Storage{}, err
	}
	if distributed {
		return readShardStorage(ctx, q, table)
	}
	var s store.Storage
	scan := scanInto(&s.Pages, &s.TableBytes, &s.IndexBytes, &s.Updates, &s.HOTUpdates, &s.DeadRows)
	if err := forEachRow(ctx, q, scan, storageQuery, table.Quoted()); err != nil {
		return store.Storage{}, fmt.Errorf("read the table's size and counters: %w", err)
	}
	return s, nil
}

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
