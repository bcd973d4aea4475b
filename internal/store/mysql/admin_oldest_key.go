package mysql

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// oldestKeySample is the size of each of the two samples that OldestKeyAge reads.
const oldestKeySample = 1000

// OldestKeyAge implements store.Admin. It first looks for a busy source among the table's oldest keys. Otherwise the
// planner chooses an index. It measures both ranges in the indexes themselves, so it needs no statistics.
func (a admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return sqlbase.ReadBounded(ctx, a.Admin, func(r sqlbase.Reader) (time.Duration, error) {
		queries := sqlbase.OldestKeyQueries{Reader: r, Source: source}
		age, err := queries.AgeAmongFirstKeys(oldestKeySample)
		if err != nil || age > 0 {
			return age, err
		}
		return queries.AgeUpToSample(oldestKeySample)
	})
}
