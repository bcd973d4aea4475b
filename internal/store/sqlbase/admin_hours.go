package sqlbase

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// maxGroupedPerHour is how many keys an hour may have for its counts to be exact.
	maxGroupedPerHour = 2_000

	// keysPerEdge is how many keys are read at each end of a busier hour.
	keysPerEdge = maxGroupedPerHour / 2

	// maxCountedPerHour is how many keys of an hour are counted. Beyond it, the total is an estimate too.
	maxCountedPerHour = 10_000
)

// CountByHour implements store.Admin.
func (a Admin) CountByHour(ctx context.Context) (store.HourlyCounts, error) {
	return ReadBounded(ctx, a, Reader.countByHour)
}

func (r Reader) countByHour() (store.HourlyCounts, error) {
	now, err := r.now()
	if err != nil {
		return store.HourlyCounts{}, err
	}
	result := store.HourlyCounts{Exact: true}
	for _, hour := range lastHours(now) {
		counts, exact, err := r.countHour(hour, now)
		if err != nil {
			return store.HourlyCounts{}, err
		}
		for _, source := range slices.Sorted(maps.Keys(counts)) {
			result.Counts = append(result.Counts, store.SourceHour{Source: source, Hour: hour, Keys: counts[source]})
		}
		result.Exact = result.Exact && exact
	}
	return result, nil
}

// countHour returns the number of keys that each source claimed in an hour.
//
// Counting index entries is several times cheaper than grouping them by source. For a busy hour, it therefore counts
// only the total, and divides it among the sources in proportion to their share of the hour's first and last keys.
func (r Reader) countHour(hour, now time.Time) (counts map[string]int64, exact bool, err error) {
	inHour := claimedBetween(hour, hour.Add(time.Hour))
	total, err := r.countUpTo("", inHour, maxCountedPerHour)
	if err != nil || total == 0 {
		return nil, true, err
	}
	if total <= maxGroupedPerHour {
		all, err := r.readEdge(inHour, ascending, maxGroupedPerHour)
		return all.keys, true, err
	}

	first, err := r.readEdge(inHour, ascending, keysPerEdge)
	if err != nil {
		return nil, false, err
	}
	last, err := r.readEdge(inHour, descending, keysPerEdge)
	if err != nil {
		return nil, false, err
	}
	if total == maxCountedPerHour {
		total = max(total, extrapolateHour(hour, now, first, last))
	}
	counts = make(map[string]int64)
	for _, edge := range []edge{first, last} {
		for source, keys := range edge.keys {
			counts[source] += keys * int64(total) / (2 * keysPerEdge)
		}
	}
	return counts, false, nil
}

// extrapolateHour estimates the number of keys in an hour from the rate at its ends. It takes the lower rate, because
// scheduled jobs cause bursts on the hour.
func extrapolateHour(hour, now time.Time, first, last edge) int {
	elapsed := min(now.Sub(hour), time.Hour)
	timePerEdge := max(first.newest.Sub(hour), hour.Add(elapsed).Sub(last.oldest), time.Millisecond)
	return int(keysPerEdge * elapsed.Seconds() / timePerEdge.Seconds())
}

// edge describes the first or the last keys of a period.
type edge struct {
	// keys has the number of keys of each source.
	keys map[string]int64

	oldest time.Time
	newest time.Time
}

func (r Reader) readEdge(period Condition, direction string, limit int) (edge, error) {
	keys := "SELECT source, claimed_at FROM " + r.Keys.Name + " WHERE " + period.SQL + " ORDER BY claimed_at" + direction + " LIMIT ?"
	groups, err := r.groupBySource("("+keys+") AS k", period.ArgsWith(limit))
	found := edge{keys: make(map[string]int64)}
	for _, group := range groups {
		found.keys[group.source] = group.keys
		found.oldest = earliest(found.oldest, group.oldest)
		found.newest = latest(found.newest, group.newest)
	}
	return found, err
}
