package sqlbase

import (
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// No index has both the source and a time, so there are two ways to find a source's oldest key. Reading the index on
// claimed_at is fast if the source is among the first keys. Otherwise it reads the older keys of all other sources.
// Reading the source's own keys is fast if they are few. Each database makes that choice in its OldestKeyAge.

// OldestKeyQueries reads the keys for one source. An age is that of store.Admin.OldestKeyAge, or 0 if no key was found.
type OldestKeyQueries struct {
	Reader Reader
	Source string
}

const findOldestKey = "find the oldest key"

// HasMoreKeysThan reports whether the source has more than limit keys. It stops counting there.
func (o OldestKeyQueries) HasMoreKeysThan(limit int) (found bool, err error) {
	query := "SELECT 1 FROM " + o.ownKeys() + " LIMIT 1 OFFSET ?"
	err = o.Reader.Scan(Query{Operation: findOldestKey, SQL: query, Args: []any{o.Source, limit}}, &found)
	return found, err
}

// AgeAmongFirstKeys looks for the source among the oldest keys of the table: limit keys, and those that share the last
// one's claim time. It finds none in a smaller table.
func (o OldestKeyQueries) AgeAmongFirstKeys(limit int) (time.Duration, error) {
	last, err := o.Reader.timeAtOffset("claimed_at", ascending, anyRow, limit-1)
	if err != nil || last == "" {
		return 0, err
	}
	return o.ageOfFirstKey(holds("claimed_at <=", string(last)))
}

// AgeAmongAllKeys reads the index on claimed_at up to the source's first key.
func (o OldestKeyQueries) AgeAmongAllKeys() (time.Duration, error) { return o.ageOfFirstKey(anyRow) }

// AgeAmongOwnKeys reads all keys of the source.
func (o OldestKeyQueries) AgeAmongOwnKeys() (time.Duration, error) {
	return o.age("SELECT MIN(claimed_at) FROM "+o.ownKeys(), o.Source)
}

// AgeUpToSample takes a sample of the source's keys, whose oldest cannot precede the source's oldest. The planner then
// has two ranges to choose from: the keys up to that time, and the source's own.
func (o OldestKeyQueries) AgeUpToSample(sampleSize int) (time.Duration, error) {
	var bound storedTime
	sample := "(SELECT claimed_at FROM " + o.ownKeys() + " LIMIT ?) AS sampled"
	query := Query{Operation: findOldestKey, SQL: "SELECT " + selectTime("MIN(claimed_at)") + " FROM " + sample, Args: []any{o.Source, sampleSize}}
	if err := o.Reader.Scan(query, &bound); err != nil || bound == "" {
		return 0, err
	}
	age, err := o.age("SELECT MIN(claimed_at) FROM "+o.Reader.Keys.Name+" WHERE source = ? AND claimed_at <= ?", o.Source, string(bound))
	if err != nil || age > 0 {
		return age, err
	}
	return o.AgeAmongOwnKeys() // The sampled key has just been deleted.
}

func (o OldestKeyQueries) ownKeys() string {
	return o.Reader.Keys.Name + ForcePrimaryKey + " WHERE source = ?"
}

// ageOfFirstKey reads a window of the index on claimed_at, up to the source's first key.
func (o OldestKeyQueries) ageOfFirstKey(window Condition) (time.Duration, error) {
	where := window.and(holds(unindexedSource+" =", o.Source))
	return o.age("SELECT claimed_at FROM "+o.Reader.Keys.Name+" WHERE "+where.SQL+" ORDER BY claimed_at LIMIT 1", where.args...)
}

// age runs a query for one claim time.
func (o OldestKeyQueries) age(selectClaimTime string, args ...any) (time.Duration, error) {
	query := Query{
		Operation: findOldestKey,
		SQL:       "SELECT " + selectTime("("+selectClaimTime+")") + ", " + selectTime(o.Reader.Clock(0)),
		Args:      args,
	}
	var claimedAt, now storedTime
	if err := o.Reader.Scan(query, &claimedAt, &now); err != nil || claimedAt == "" {
		return 0, err
	}
	return store.KeyAge(claimedAt.time(), now.time()), nil
}
