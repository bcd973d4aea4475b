package admintest

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// modelSource is a source whose oldest key follows those of others. It counts the keys that the queries read.
type modelSource struct {
	keys, olderKeys int

	// failingQuery is the number of the query that fails, from 1.
	failingQuery int

	queries, read int
}

var errQuery = errors.New("the query failed")

func (m *modelSource) query(keys int) error {
	m.queries++
	m.read += keys
	if m.queries == m.failingQuery {
		return errQuery
	}
	return nil
}

func (m *modelSource) HasMoreKeysThan(limit int) (bool, error) {
	return m.keys > limit, m.query(min(m.keys, limit+1))
}

func (m *modelSource) AgeAmongFirstKeys(limit int) (time.Duration, error) {
	if m.olderKeys >= limit {
		return 0, m.query(limit)
	}
	return m.AgeAmongAllKeys()
}

func (m *modelSource) AgeAmongAllKeys() (time.Duration, error) {
	return time.Hour, m.query(m.olderKeys + 1)
}

func (m *modelSource) AgeAmongOwnKeys() (time.Duration, error) { return time.Hour, m.query(m.keys) }

func TestFindOldestKeyAgeReadsFewKeys(t *testing.T) {
	t.Parallel()
	const manyKeys = 100_000_000
	for name, test := range map[string]struct {
		source  modelSource
		maxRead int
	}{
		"small":                      {source: modelSource{keys: 30, olderKeys: manyKeys}, maxRead: 60},
		"new":                        {source: modelSource{keys: 200_000, olderKeys: manyKeys}, maxRead: 700_000},
		"the largest that is read":   {source: modelSource{keys: 1_000_000, olderKeys: manyKeys}, maxRead: 3_300_000},
		"busy":                       {source: modelSource{keys: manyKeys, olderKeys: 2}, maxRead: 1100},
		"busy, but only at night":    {source: modelSource{keys: manyKeys, olderKeys: 300_000}, maxRead: 1_100_000},
		"too large to be read whole": {source: modelSource{keys: manyKeys, olderKeys: 600_000}, maxRead: 2_900_000},
	} {
		source := test.source
		age, err := sqlbase.FindOldestKeyAge(&source)
		if age != time.Hour || err != nil || source.read > test.maxRead {
			t.Errorf("%s: got %v and %v after %d keys, want an hour after at most %d", name, age, err, source.read, test.maxRead)
		}

		for query := 1; query <= source.queries; query++ {
			failing := test.source
			failing.failingQuery = query
			if _, err := sqlbase.FindOldestKeyAge(&failing); !errors.Is(err, errQuery) {
				t.Errorf("%s: got %v, want the error of query %d", name, err, query)
			}
		}
	}
}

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
		queries := f.admin.(readable).ReaderOn(f.Context(), f.db.ConnPool).OldestKeyQueries("shop")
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
		amongAll := inHours(queries.AgeAmongAllKeys())
		amongOwn := inHours(queries.AgeAmongOwnKeys())
		if amongAll != 5 || amongOwn != 5 {
			f.Errorf("got %d hours among all keys and %d among its own, want 5", amongAll, amongOwn)
		}
	})
}

// Only MySQL counts the rows that a query reads. SQLite runs the same queries.
func TestOldestKeyDoesNotReadTheKeysOfOtherSources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const olderKeys, lateKeys = 100_000, 12_000
		f := openAdmin(t, testdb.Of(t).DSN(t))
		now := time.Now().UTC().Truncate(time.Second)
		for first := 0; first < olderKeys; first += 1000 {
			f.insertKeys("busy", first, 1000, now.Add(-20*time.Hour+time.Duration(first)*time.Millisecond), time.Hour)
		}
		f.insertKeys("late", 0, lateKeys, now.Add(-time.Hour), time.Hour)

		for source, want := range map[string]time.Duration{"busy": 20 * time.Hour, "late": time.Hour} {
			before := f.rowsRead()
			age, err := f.admin.OldestKeyAge(t.Context(), source)
			read := f.rowsRead() - before
			if err != nil || age.Round(time.Hour) != want || read > 6*lateKeys {
				t.Errorf("%s: got %v and %v after %d rows, want %v after at most %d", source, age, err, read, want, 6*lateKeys)
			}
		}
	}, testdb.MySQL)
}
