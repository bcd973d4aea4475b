package admintest

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// oldestKeyAge is store.Admin.OldestKeyAge with limits that are much smaller than the table.
func oldestKeyAge(ctx context.Context, admin store.Admin, source string) (time.Duration, error) {
	type finder interface {
		FindOldestKeyAge(ctx context.Context, source string, limits sqlbase.OldestKeyLimits) (time.Duration, error)
	}
	return admin.(finder).FindOldestKeyAge(ctx, source, sqlbase.OldestKeyLimits{SmallSource: 20, LargeSource: 200, Sample: 5, OlderKeys: 100})
}

func TestOldestKeyDoesNotReadTheKeysOfOtherSources(t *testing.T) {
	t.Parallel()
	eachSharedStore(t, func(f adminFixture) {
		const ownKeys, timeIndex = "(source=?)", "idx_idempotency_keys_claimed_at"
		sources := []struct {
			name    string
			keys    int
			age     time.Duration
			index   string
			maxRows int
		}{
			{name: "longer", keys: 50, age: 9 * time.Hour, index: timeIndex, maxRows: 100},
			{name: "busy", keys: 3000, age: 8 * time.Hour, index: timeIndex, maxRows: 250},
			{name: "rare", keys: 20, age: 7 * time.Hour, index: ownKeys, maxRows: 100},
			{name: "late", keys: 200, age: 6 * time.Hour, index: ownKeys, maxRows: 600},
			{name: "too large", keys: 201, age: 5 * time.Hour, index: timeIndex, maxRows: 4000},
		}
		now := time.Now().UTC().Truncate(time.Second)
		for _, source := range sources {
			f.insertKeys(source.name, 0, source.keys-1, now.Add(-source.age+time.Hour/2), time.Hour)
			f.insertKeys(source.name, source.keys, 1, now.Add(-source.age), time.Hour) // The sample lacks this key.
		}

		for _, source := range sources {
			find := func(admin store.Admin) error {
				age, err := oldestKeyAge(f.Context(), admin, source.name)
				if err == nil && age.Truncate(time.Hour) != source.age {
					f.Errorf("%s: got the age %v, want %v", source.name, age, source.age)
				}
				return err
			}
			if f.db.Name() == "mysql" {
				f.wantBoundedWork(source.name, source.maxRows, find)
				continue
			}
			steps := f.planSteps(find)
			if last := steps[len(steps)-1]; !strings.HasSuffix(last, source.index) {
				f.Errorf("%s: got the last step %q, want it to end with %q", source.name, last, source.index)
			}
		}
	})
}
