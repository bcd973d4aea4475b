package sqlbase

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// minSamplePerSource is the minimum number of keys that are sampled from each source.
	minSamplePerSource = 20

	// maxKeysPerPage is more than a page of these databases usually holds. It guards against a stale size.
	maxKeysPerPage = 200
)

// CountOverdue implements store.Admin.
func (a Admin) CountOverdue(ctx context.Context, retention store.RetentionPolicy) ([]store.SourceCount, error) {
	stats, err := a.countAll(ctx, retention, 0)
	return stats.SourceCounts(), err
}

// StatsOf implements store.Admin.Stats, for a table of the given size.
//
// These databases cannot read randomly chosen pages. StatsOf therefore counts the keys exactly, using the indexes, and
// samples only the values that require reading rows: the responses and the retentions.
func (a Admin) StatsOf(ctx context.Context, size store.Storage, params store.StatsParams) (store.Stats, error) {
	stats, err := a.countAll(ctx, params.Retention, params.Grace)
	if err != nil {
		return store.Stats{}, err
	}
	stats.Pages = size.Pages
	stats.PagesRead = min(size.Pages, params.MaxPages)
	stats.Bytes = size.TableBytes + size.IndexBytes

	// A sampled key costs about one page.
	fitsSample := 0 < size.Pages && size.Pages <= params.MaxPages && stats.Keys/maxKeysPerPage <= params.MaxPages
	stats.Exact = fitsSample || stats.Keys <= params.MaxPages
	for i, source := range stats.Sources {
		wanted := source.Keys
		if !stats.Exact {
			share := float64(source.Keys) / float64(stats.Keys)
			wanted = max(int64(share*float64(params.MaxPages)), minSamplePerSource)
		}
		sample, err := Read(ctx, a, func(r Reader) (rowSample, error) { return r.sampleSource(source.SourceCount, wanted) })
		if err != nil {
			return store.Stats{}, err
		}
		scale := float64(source.Keys) / float64(max(sample.keys, 1))
		stats.Responses += int64(math.Round(float64(sample.responses) * scale))
		stats.ResponseBytes += int64(math.Round(float64(sample.responseBytes) * scale))
		stats.Sources[i].LongestRetention = sample.longestRetention
	}
	return stats, nil
}

// countAll returns the fields of store.Stats that the indexes provide.
func (a Admin) countAll(ctx context.Context, retention store.RetentionPolicy, grace time.Duration) (store.Stats, error) {
	now, err := Read(ctx, a, Reader.now)
	if err != nil {
		return store.Stats{}, err
	}
	counter := newClaimCounter(now)
	for _, period := range counter.periods() {
		groups, err := a.groupClaims(ctx, period)
		if err != nil {
			return store.Stats{}, err
		}
		for _, group := range groups {
			counter.add(group)
		}
	}
	overdue, err := a.countOverdue(ctx, retention, grace)
	if err != nil {
		return store.Stats{}, err
	}
	return counter.stats(overdue), nil
}

// claimCounter adds up groups of keys. Each group must lie within one of its periods.
type claimCounter struct {
	now     time.Time
	hours   []store.HourCount
	sources map[string]store.SourceStats

	// Claim times before validFrom, or from validTo on, are invalid.
	validFrom time.Time
	validTo   time.Time

	dayAgo time.Time
}

func newClaimCounter(now time.Time) *claimCounter {
	c := &claimCounter{
		now:       now,
		sources:   make(map[string]store.SourceStats),
		validFrom: time.Unix(0, 0),
		validTo:   now.Truncate(time.Hour).Add(time.Hour),
		dayAgo:    now.Add(-24 * time.Hour),
	}
	for _, hour := range lastHours(now) {
		c.hours = append(c.hours, store.HourCount{Hour: hour})
	}
	return c
}

// periods returns conditions that together match every key once.
func (c *claimCounter) periods() []Condition {
	limits := slices.Concat([]time.Time{c.validFrom, c.dayAgo}, lastHours(c.now), []time.Time{c.validTo})
	periods := []Condition{holds("claimed_at <", formatTime(c.validFrom)), since("claimed_at", c.validTo)}
	for i := range len(limits) - 1 {
		periods = append(periods, claimedBetween(limits[i], limits[i+1]))
	}
	return periods
}

func (c *claimCounter) add(group sourceGroup) {
	source := c.sources[group.source]
	source.Source = group.source
	source.Keys += group.keys
	if !group.oldest.Before(c.dayAgo) {
		source.LastDay += group.keys
	}
	hasValidTimes := !group.oldest.Before(c.validFrom) && group.newest.Before(c.validTo)
	if hasValidTimes {
		source.Oldest = earliest(source.Oldest, group.oldest)
		source.Newest = latest(source.Newest, group.newest)
	}
	c.sources[group.source] = source

	for i, hour := range c.hours {
		if hour.Hour.Equal(group.oldest.Truncate(time.Hour)) {
			c.hours[i].Keys += group.keys
		}
	}
}

func (c *claimCounter) stats(overdue map[string]int64) store.Stats {
	stats := store.Stats{At: c.now, Hours: c.hours}
	for _, source := range c.sources {
		source.Overdue = overdue[source.Source]
		stats.Sources = append(stats.Sources, source)
		stats.Keys += source.Keys
		stats.Oldest = earliest(stats.Oldest, source.Oldest)
	}
	slices.SortFunc(stats.Sources, func(a, b store.SourceStats) int {
		return cmp.Or(cmp.Compare(b.Keys, a.Keys), cmp.Compare(a.Source, b.Source))
	})
	return stats
}

// rowSample describes the rows of some keys of one source.
type rowSample struct {
	keys             int64
	responses        int64
	responseBytes    int64
	longestRetention time.Duration
}

// sampleSource reads the wanted number of keys from both ends of a source's range of the primary key. If event IDs are
// random, so is the sample. If they are sequential, it has the oldest and the newest keys.
func (r Reader) sampleSource(source store.SourceCount, wanted int64) (rowSample, error) {
	if wanted >= source.Keys {
		return r.sampleEnd(source.Source, ascending, source.Keys)
	}
	first, err := r.sampleEnd(source.Source, ascending, wanted/2)
	if err != nil {
		return rowSample{}, err
	}
	last, err := r.sampleEnd(source.Source, descending, wanted/2)
	if err != nil {
		return rowSample{}, err
	}
	return rowSample{
		keys:             first.keys + last.keys,
		responses:        first.responses + last.responses,
		responseBytes:    first.responseBytes + last.responseBytes,
		longestRetention: max(first.longestRetention, last.longestRetention),
	}, nil
}

func (r Reader) sampleEnd(source, direction string, limit int64) (rowSample, error) {
	bytes := "COALESCE(" + r.Syntax.ByteLength("response_header") + ", 0) + COALESCE(" + r.Syntax.ByteLength("response_raw") + ", 0)"
	retention := "CASE WHEN expires_at > " + r.Clock(0) + " THEN " + r.Syntax.Micros("expires_at") + " - " + r.Syntax.Micros("claimed_at") + " END"
	keys := "SELECT response_status, " + bytes + " AS bytes, " + retention + " AS retention FROM " + r.Keys.Name + ForcePrimaryKey +
		" WHERE source = ? ORDER BY event_id" + direction + " LIMIT ?"
	query := Query{
		Operation: "read a sample of the table",
		SQL:       "SELECT COUNT(*), COUNT(response_status), COALESCE(SUM(bytes), 0), COALESCE(MAX(retention), 0) FROM (" + keys + ") AS k",
		Args:      []any{source, limit},
	}
	var sample rowSample
	var micros int64
	err := r.Scan(query, &sample.keys, &sample.responses, &sample.responseBytes, &micros)
	const maxMicros = int64(math.MaxInt64 / time.Microsecond)
	sample.longestRetention = time.Duration(min(micros, maxMicros)) * time.Microsecond
	return sample, err
}
