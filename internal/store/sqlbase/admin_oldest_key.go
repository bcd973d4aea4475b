package sqlbase

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// No index has both the source and a time, so there are two ways to find a source's oldest key. Reading the table in
// order of time is fast if the source is among the first keys. Otherwise it reads the older keys of all other sources.
// Reading the source's own keys is fast if they are few. [FindOldestKeyAge] chooses by counting, because a planner
// may have no statistics.

// OldestKeyAge implements store.Admin.
func (a Admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return ReadBounded(ctx, a, func(r Reader) (time.Duration, error) {
		return FindOldestKeyAge(r.OldestKeyQueries(source))
	})
}

// firstKeysLimits are the numbers of keys among which a larger source is looked for. They grow so that a source near
// the start of the table is found without counting all of its keys.
var firstKeysLimits = []int{1000, 10_000, 100_000, 500_000}

// maxOwnKeys is the size of the largest source that is read whole. A larger one could exceed the time limit, even if
// few keys precede it.
const maxOwnKeys = 1_000_000

// OldestKeyQueries read the keys for one source. An age is that of [Admin.OldestKeyAge], or 0 if no key was found.
type OldestKeyQueries interface {
	// HasMoreKeysThan reports whether the source has more than limit keys. It stops counting there.
	HasMoreKeysThan(limit int) (bool, error)

	// AgeAmongFirstKeys looks for the source among the first limit keys of the table, in order of time.
	AgeAmongFirstKeys(limit int) (time.Duration, error)

	// AgeAmongAllKeys is AgeAmongFirstKeys without a limit.
	AgeAmongAllKeys() (time.Duration, error)

	// AgeAmongOwnKeys reads all keys of the source.
	AgeAmongOwnKeys() (time.Duration, error)
}

// FindOldestKeyAge returns the result of [Admin.OldestKeyAge]. For a source of up to maxOwnKeys, no query reads more
// keys than the source has.
func FindOldestKeyAge(queries OldestKeyQueries) (time.Duration, error) {
	for _, limit := range firstKeysLimits {
		isLarger, err := queries.HasMoreKeysThan(limit)
		if err != nil {
			return 0, err
		}
		if !isLarger {
			return queries.AgeAmongOwnKeys()
		}
		age, err := queries.AgeAmongFirstKeys(limit)
		if err != nil || age > 0 {
			return age, err
		}
	}
	isTooLarge, err := queries.HasMoreKeysThan(maxOwnKeys)
	if err != nil {
		return 0, err
	}
	if isTooLarge {
		return queries.AgeAmongAllKeys()
	}
	return queries.AgeAmongOwnKeys()
}

// OldestKeyQueries returns the queries for a source.
func (r Reader) OldestKeyQueries(source string) OldestKeyQueries {
	return oldestKeyQueries{reader: r, source: source}
}

const findOldestKey = "find the oldest key"

// oldestKeyQueries implements OldestKeyQueries in one transaction.
type oldestKeyQueries struct {
	reader Reader
	source string
}

func (o oldestKeyQueries) HasMoreKeysThan(limit int) (found bool, err error) {
	query := "SELECT 1 FROM " + o.ownKeys() + " LIMIT 1 OFFSET ?"
	err = o.reader.Scan(Query{Operation: findOldestKey, SQL: query, Args: []any{o.source, limit}}, &found)
	return found, err
}

// AgeAmongFirstKeys turns the limit into a time, because MySQL would copy a subquery's rows to a temporary table. It
// therefore includes every key that shares the last one's claim time.
func (o oldestKeyQueries) AgeAmongFirstKeys(limit int) (time.Duration, error) {
	last, err := o.reader.timeAtOffset("claimed_at", ascending, anyRow, limit-1)
	if err != nil || last == "" {
		return 0, err
	}
	return o.ageOfFirstKey(holds("claimed_at <=", string(last)))
}

func (o oldestKeyQueries) AgeAmongAllKeys() (time.Duration, error) { return o.ageOfFirstKey(anyRow) }

func (o oldestKeyQueries) AgeAmongOwnKeys() (time.Duration, error) {
	return o.age("SELECT MIN(claimed_at) FROM "+o.ownKeys(), o.source)
}

func (o oldestKeyQueries) ownKeys() string {
	return o.reader.Keys.Name + ForcePrimaryKey + " WHERE source = ?"
}

// ageOfFirstKey reads a window of the index on claimed_at, up to the source's first key.
func (o oldestKeyQueries) ageOfFirstKey(window Condition) (time.Duration, error) {
	where := window.and(holds(unindexedSource+" =", o.source))
	return o.age("SELECT claimed_at FROM "+o.reader.Keys.Name+" WHERE "+where.SQL+" ORDER BY claimed_at LIMIT 1", where.args...)
}

// age runs a query for one claim time.
func (o oldestKeyQueries) age(selectClaimTime string, args ...any) (time.Duration, error) {
	query := Query{
		Operation: findOldestKey,
		SQL:       "SELECT " + selectTime("("+selectClaimTime+")") + ", " + selectTime(o.reader.Clock(0)),
		Args:      args,
	}
	var claimedAt, now storedTime
	if err := o.reader.Scan(query, &claimedAt, &now); err != nil || claimedAt == "" {
		return 0, err
	}
	return store.KeyAge(claimedAt.time(), now.time()), nil
}
