package sqlbase

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OldestKeyAge implements store.Admin.
func (a Admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return ReadBounded(ctx, a, func(r Reader) (time.Duration, error) {
		return store.FindOldestKeyAge(r.OldestKeyQueries(source))
	})
}

// OldestKeyQueries returns the queries for a source.
func (r Reader) OldestKeyQueries(source string) store.OldestKeyQueries {
	return oldestKeyQueries{reader: r, source: source}
}

const findOldestKey = "find the oldest key"

// oldestKeyQueries implements store.OldestKeyQueries in one transaction.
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
