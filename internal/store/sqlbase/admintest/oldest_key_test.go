package admintest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// oldestKeyAge is store.Admin.OldestKeyAge with limits that are much smaller than the table.
func oldestKeyAge(ctx context.Context, admin store.Admin, source string, limits sqlbase.OldestKeyLimits) (time.Duration, error) {
	type finder interface {
		FindOldestKeyAge(ctx context.Context, source string, limits sqlbase.OldestKeyLimits) (time.Duration, error)
	}
	return admin.(finder).FindOldestKeyAge(ctx, source, limits)
}

func TestOldestKeyIsFoundThroughTheCheaperIndex(t *testing.T) {
	t.Parallel()
	eachSharedStore(t, func(f adminFixture) {
		const ownKeys, timeIndex = "(source=?)", "idx_idempotency_keys_claimed_at"
		limits := sqlbase.OldestKeyLimits{SmallSource: 20, LargeSource: 400, FirstStep: 2}
		sources := []struct {
			name    string
			keys    int
			age     time.Duration
			index   string
			maxRows int
		}{
			{name: "longer", keys: 110, age: 10 * time.Hour, index: timeIndex, maxRows: 100},
			{name: "early", keys: 400, age: 9 * time.Hour, index: timeIndex, maxRows: 500},
			{name: "busy", keys: 5000, age: 8 * time.Hour, index: timeIndex, maxRows: 1800},
			{name: "rare", keys: 20, age: 7 * time.Hour, index: ownKeys, maxRows: 100},
			{name: "late", keys: 50, age: 6 * time.Hour, index: ownKeys, maxRows: 700},
			{name: "too large", keys: 410, age: 5 * time.Hour, index: timeIndex, maxRows: 9500},
		}
		now := time.Now().UTC().Truncate(time.Second)
		for _, source := range sources {
			batch := source.keys / 10
			for i := range 10 { // The oldest keys have the highest IDs.
				f.insertKeys(source.name, i*batch, batch, now.Add(-source.age+time.Duration(9-i)*5*time.Minute), time.Hour)
			}
		}

		for _, source := range sources {
			find := func(admin store.Admin) error {
				age, err := oldestKeyAge(f.Context(), admin, source.name, limits)
				if err == nil && age.Truncate(time.Hour) != source.age {
					f.Errorf("%s: got the age %v, want %v", source.name, age, source.age)
				}
				return err
			}
			f.wantBoundedWork(source.name, source.maxRows, find)
			if f.db.Name() == "mysql" {
				continue
			}
			steps := f.planSteps(find)
			if last := steps[len(steps)-1]; !strings.Contains(last, source.index) {
				f.Errorf("%s: got the last step %q, want it to contain %q", source.name, last, source.index)
			}
		}
	})
}

// Many keys have equal times, so that a turn of the search often ends among them.
func TestOldestKeyDoesNotDependOnTheLimits(t *testing.T) {
	t.Parallel()
	eachSharedStore(t, func(f adminFixture) {
		const maxBatch = 6
		random := rand.New(rand.NewPCG(1, 2))
		now := time.Now().UTC().Truncate(time.Second)
		ages := map[string]time.Duration{"unused": 0}
		for i := range 100 {
			source := fmt.Sprint("source ", random.IntN(12))
			age := time.Duration(1+random.IntN(40)) * time.Hour
			f.insertKeys(source, i*maxBatch, 1+random.IntN(maxBatch), now.Add(-age), time.Hour)
			ages[source] = max(ages[source], age)
		}

		for range 10 {
			limits := sqlbase.OldestKeyLimits{SmallSource: random.IntN(20), LargeSource: random.IntN(60), FirstStep: 1 + random.IntN(4)}
			for source, want := range ages {
				if age, err := oldestKeyAge(f.Context(), f.admin, source, limits); err != nil || age.Truncate(time.Hour) != want {
					f.Errorf("%s with %+v: got %v and %v, want %v", source, limits, age, err, want)
				}
			}
		}
	})
}
