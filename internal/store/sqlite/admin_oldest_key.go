package sqlite

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// firstKeysLimits are the numbers of keys among which a larger source is looked for. They grow so that a source near
// the start of the table is found without counting all of its keys.
var firstKeysLimits = []int{10_000, 50_000, 200_000}

// maxOwnKeys is the size of the largest source that is read whole. The primary key has its keys in no useful order, so
// each costs a page. A larger source could exceed the time limit, even if few keys precede it.
const maxOwnKeys = 1_000_000

// OldestKeyAge implements store.Admin. It chooses an index by counting, because the planner may have no statistics.
func (a admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return sqlbase.ReadBounded(ctx, a.Admin, func(r sqlbase.Reader) (time.Duration, error) {
		return findOldestKeyAge(sqlbase.OldestKeyQueries{Reader: r, Source: source})
	})
}

func findOldestKeyAge(queries sqlbase.OldestKeyQueries) (time.Duration, error) {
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
