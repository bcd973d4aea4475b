package store_test

import (
	"errors"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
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
		age, err := store.FindOldestKeyAge(&source)
		if age != time.Hour || err != nil || source.read > test.maxRead {
			t.Errorf("%s: got %v and %v after %d keys, want an hour after at most %d", name, age, err, source.read, test.maxRead)
		}

		for query := 1; query <= source.queries; query++ {
			failing := test.source
			failing.failingQuery = query
			if _, err := store.FindOldestKeyAge(&failing); !errors.Is(err, errQuery) {
				t.Errorf("%s: got %v, want the error of query %d", name, err, query)
			}
		}
	}
}
