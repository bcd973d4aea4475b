package admintest

import (
	"context"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestOldestKeyQueriesKeepToTheirLimits(t *testing.T) {
	t.Parallel()
	eachSharedStore(t, func(f adminFixture) {
		now := time.Now().UTC().Truncate(time.Second)
		f.insertKeys("other", 0, 3, now.Add(-9*time.Hour), time.Hour)
		f.insertKeys("shop", 0, 1, now.Add(-2*time.Hour), time.Hour)
		f.insertKeys("shop", 1, 1, now.Add(-5*time.Hour), time.Hour)
		type readable interface {
			ReaderOn(ctx context.Context, conn gorm.ConnPool) sqlbase.Reader
		}
		queries := sqlbase.OldestKeyQueries{Reader: f.admin.(readable).ReaderOn(f.Context(), f.db.ConnPool), Source: "shop"}
		inHours := func(age time.Duration, err error) int {
			f.noError(err)
			return int(age.Round(time.Hour).Hours())
		}

		for limit, want := range map[int]bool{1: true, 2: false} {
			if got, err := queries.HasMoreKeysThan(limit); got != want || err != nil {
				f.Errorf("more than %d keys: got %v and %v, want %v", limit, got, err, want)
			}
		}
		for limit, want := range map[int]int{3: 0, 4: 5, 5: 5} {
			if got := inHours(queries.AgeAmongFirstKeys(limit)); got != want {
				f.Errorf("among %d keys: got %d hours, want %d", limit, got, want)
			}
		}
		if got := inHours(queries.AgeUpToSample(1)); got != 5 {
			f.Errorf("with a sample that lacks the oldest key: got %d hours, want 5", got)
		}
		amongAll := inHours(queries.AgeAmongAllKeys())
		amongOwn := inHours(queries.AgeAmongOwnKeys())
		if amongAll != 5 || amongOwn != 5 {
			f.Errorf("got %d hours among all keys and %d among its own, want 5", amongAll, amongOwn)
		}
	})
}

// Only MySQL counts the rows that a query reads.
func TestOldestKeyDoesNotReadTheKeysOfOtherSources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const busyKeys, lateKeys = 60_000, 12_000
		f := openAdmin(t, testdb.Of(t).DSN(t))
		now := time.Now().UTC().Truncate(time.Second)
		f.insertKeys("longer", 0, 2000, now.Add(-30*time.Hour), time.Hour)
		for first := 0; first < busyKeys; first += 1000 {
			f.insertKeys("busy", first, 1000, now.Add(-20*time.Hour+time.Duration(first)*time.Millisecond), time.Hour)
		}
		f.insertKeys("late", 0, lateKeys, now.Add(-time.Hour), time.Hour)

		for source, want := range map[string]time.Duration{"longer": 30 * time.Hour, "busy": 20 * time.Hour, "late": time.Hour, "unused": 0} {
			before := f.rowsRead()
			age, err := f.admin.OldestKeyAge(t.Context(), source)
			read := f.rowsRead() - before
			if err != nil || age.Round(time.Hour) != want || read > 2*lateKeys {
				t.Errorf("%s: got %v and %v after %d rows, want %v after at most %d", source, age, err, read, want, 2*lateKeys)
			}
		}
	}, testdb.MySQL)
}
