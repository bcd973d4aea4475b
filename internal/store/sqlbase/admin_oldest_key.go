package sqlbase

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// No index has both the source and a time, so there are two ways to find a source's oldest key. The index on claimed_at
// is fast if few keys of other sources precede it. The primary key is fast if the source has few keys. This file takes
// turns with both. SQLite's planner may have no statistics, and MySQL's underestimates a large source.

// OldestKeyLimits are the numbers of keys that decide which index is read. They do not affect the result.
type OldestKeyLimits struct {
	// SmallSource is the size up to which a source is always read whole.
	SmallSource int

	// LargeSource is the size above which a source is never read whole, because that could take seconds.
	LargeSource int

	// FirstStep is how many more keys of a source are counted in the first turn. It must be positive. Each further
	// turn doubles it, to save round trips.
	FirstStep int
}

// costOfOwnKey is about how many keys can be searched by time for the cost of reading one by its source. On SQLite that
// reads a random page, and on MySQL the whole row.
const costOfOwnKey = 8

const findOldestKey = "find the oldest key"

// OldestKeyAge implements store.Admin.
func (a Admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return a.FindOldestKeyAge(ctx, source, OldestKeyLimits{SmallSource: 10_000, LargeSource: 250_000, FirstStep: 8000})
}

// FindOldestKeyAge is OldestKeyAge with the given limits.
func (a Admin) FindOldestKeyAge(ctx context.Context, source string, limits OldestKeyLimits) (time.Duration, error) {
	return ReadBounded(ctx, a, func(r Reader) (time.Duration, error) {
		search := oldestKeySearch{Reader: r, source: source, uncounted: anyRow, unsearched: anyRow}
		return search.age(limits)
	})
}

// oldestKeySearch has a position in each index.
type oldestKeySearch struct {
	Reader

	source string

	// uncounted is the rest of the source in the primary key, and unsearched is the rest of the index on claimed_at.
	uncounted  Condition
	unsearched Condition
}

// age searches the index on claimed_at until that has cost about as much as reading the whole source, and then reads it.
// For a large source, it searches the rest of the index instead.
func (s *oldestKeySearch) age(limits OldestKeyLimits) (time.Duration, error) {
	counted := limits.SmallSource
	hasMore, err := s.skipOwnKeys(counted)
	if err != nil {
		return 0, err
	}
	for step := limits.FirstStep; hasMore && counted < limits.LargeSource; step *= 2 {
		keys := min(step, limits.LargeSource-counted)
		age, err := s.searchNext(keys * costOfOwnKey)
		if err != nil || age > 0 {
			return age, err
		}
		hasMore, err = s.skipOwnKeys(keys)
		if err != nil {
			return 0, err
		}
		counted += keys
	}
	if hasMore {
		return s.ageWithin(s.unsearched)
	}
	return s.ageOf("SELECT MIN(claimed_at) FROM "+s.Keys.Name+ForcePrimaryKey+" WHERE source = ?", s.source)
}

// skipOwnKeys skips the given number of the source's keys, and reports whether it has more.
func (s *oldestKeySearch) skipOwnKeys(keys int) (hasMore bool, err error) {
	where := holds("source =", s.source).and(s.uncounted)
	query := Query{
		Operation: findOldestKey,
		SQL:       "SELECT 1, event_id FROM " + s.Keys.Name + ForcePrimaryKey + " WHERE " + where.SQL + " ORDER BY event_id LIMIT 1 OFFSET ?",
		Args:      where.ArgsWith(keys),
	}
	var nextID string
	err = s.Scan(query, &hasMore, &nextID)
	s.uncounted = holds("event_id >=", nextID)
	return hasMore, err
}

// searchNext looks for the source among the next keys of the table, and returns 0 if it is not there. It includes all
// keys that have the same time as the last. Finding that time reads the range once more, but MySQL would copy a subquery
// with a LIMIT to a temporary table.
func (s *oldestKeySearch) searchNext(keys int) (time.Duration, error) {
	window := s.unsearched
	end, err := s.timeAtOffset("claimed_at", ascending, window, keys)
	if err != nil {
		return 0, err
	}
	if end != "" { // Otherwise the window is the rest of the table.
		window = window.and(holds("claimed_at <=", string(end)))
		s.unsearched = holds("claimed_at >", string(end))
	}
	return s.ageWithin(window)
}

// ageWithin returns the age of the source's oldest key in a range of claim times, or 0 if there is none.
func (s *oldestKeySearch) ageWithin(window Condition) (time.Duration, error) {
	where := window.and(holds(unindexedSource+" =", s.source))
	return s.ageOf("SELECT claimed_at FROM "+s.Keys.Name+" WHERE "+where.SQL+" ORDER BY claimed_at LIMIT 1", where.args...)
}

// ageOf returns the age of the claim time that a subquery selects, or 0 if there is none.
func (s *oldestKeySearch) ageOf(subquery string, args ...any) (time.Duration, error) {
	query := Query{Operation: findOldestKey, SQL: "SELECT " + selectTime("("+subquery+")") + ", " + selectTime(s.Clock(0)), Args: args}
	var claimedAt, now storedTime
	if err := s.Scan(query, &claimedAt, &now); err != nil || claimedAt == "" {
		return 0, err
	}
	return store.KeyAge(claimedAt.time(), now.time()), nil
}
