package sqlbase

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// No index has both the source and a time, so there are two ways to find a source's oldest key. The index on claimed_at
// is fast if few keys of other sources precede it. The primary key is fast if the source has few keys. This file
// chooses by counting. SQLite's planner may have no statistics, and MySQL's underestimates a large source.

// OldestKeyLimits are the numbers of keys that decide which index is read. They do not affect the result.
type OldestKeyLimits struct {
	// SmallSource is the size up to which a source is always read whole.
	SmallSource int

	// LargeSource is the size above which a source is never read whole, because that could exceed the time limit.
	LargeSource int

	// Sample is how many keys of a source are read to learn roughly when it began.
	Sample int

	// OlderKeys is how many keys may precede the sample before a source is read whole instead.
	OlderKeys int
}

// OldestKeyAge implements store.Admin.
func (a Admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return a.FindOldestKeyAge(ctx, source, OldestKeyLimits{SmallSource: 10_000, LargeSource: 1_000_000, Sample: 1000, OlderKeys: 200_000})
}

// FindOldestKeyAge is OldestKeyAge with the given limits.
func (a Admin) FindOldestKeyAge(ctx context.Context, source string, limits OldestKeyLimits) (time.Duration, error) {
	return ReadBounded(ctx, a, func(r Reader) (time.Duration, error) {
		readWhole, err := r.shouldReadWholeSource(source, limits)
		if err != nil {
			return 0, err
		}
		oldest := "SELECT claimed_at FROM " + r.Keys.Name + " WHERE " + unindexedSource + " = ? ORDER BY claimed_at LIMIT 1"
		if readWhole {
			oldest = "SELECT MIN(claimed_at) FROM " + r.keysOfSource()
		}
		query := Query{
			Operation: findOldestKey,
			SQL:       "SELECT " + selectTime("("+oldest+")") + ", " + selectTime(r.Clock(0)),
			Args:      []any{source},
		}
		var claimedAt, now storedTime
		if err := r.Scan(query, &claimedAt, &now); err != nil || claimedAt == "" {
			return 0, err
		}
		return store.KeyAge(claimedAt.time(), now.time()), nil
	})
}

const findOldestKey = "find the oldest key"

func (r Reader) shouldReadWholeSource(source string, limits OldestKeyLimits) (bool, error) {
	isSmall, err := r.hasAtMostKeys(source, limits.SmallSource)
	if err != nil || isSmall {
		return isSmall, err
	}
	isNearStart, err := r.beginsNearStart(source, limits)
	if err != nil || isNearStart {
		return false, err
	}
	return r.hasAtMostKeys(source, limits.LargeSource)
}

// hasAtMostKeys stops counting a source's keys at limit.
func (r Reader) hasAtMostKeys(source string, limit int) (bool, error) {
	var hasMore bool
	query := Query{Operation: findOldestKey, SQL: "SELECT 1 FROM " + r.keysOfSource() + " LIMIT 1 OFFSET ?", Args: []any{source, limit}}
	err := r.Scan(query, &hasMore)
	return !hasMore, err
}

// beginsNearStart reports whether few keys of the table are older than the oldest in a sample of the source.
func (r Reader) beginsNearStart(source string, limits OldestKeyLimits) (bool, error) {
	sample := "(SELECT claimed_at FROM " + r.keysOfSource() + " LIMIT ?) AS sampled"
	query := Query{Operation: findOldestKey, SQL: "SELECT " + selectTime("MIN(claimed_at)") + " FROM " + sample, Args: []any{source, limits.Sample}}
	var oldestSampled storedTime
	if err := r.Scan(query, &oldestSampled); err != nil || oldestSampled == "" {
		return false, err
	}
	beyondLimit, err := r.timeAtOffset("claimed_at", ascending, holds("claimed_at <", string(oldestSampled)), limits.OlderKeys)
	return beyondLimit == "", err
}

// keysOfSource follows FROM, and has the source as its parameter.
func (r Reader) keysOfSource() string { return r.Keys.Name + ForcePrimaryKey + " WHERE source = ?" }
