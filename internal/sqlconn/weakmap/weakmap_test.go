package weakmap

import (
	"database/sql"
	"runtime"
	"testing"
)

type outerPool struct{ inner sql.DB }

type valuePool struct{ *sql.DB }

var globalPool outerPool

func TestEachPoolHasItsOwnValue(t *testing.T) {
	t.Parallel()
	outer := new(outerPool)
	pools := []any{new(sql.DB), new(sql.DB), outer, &outer.inner, valuePool{DB: &outer.inner}, &globalPool, new(struct{})}
	var m Map[int]
	for i, pool := range pools {
		if m.Swap(pool, i) {
			t.Errorf("pool %d already has a value", i)
		}
	}
	runtime.GC()
	for want, pool := range pools {
		if got, found := m.Load(pool); !found || got != want {
			t.Errorf("got %d, %t; want %d", got, found, want)
		}
	}
}

func TestValuesOfCollectedPoolsAreDropped(t *testing.T) {
	t.Parallel()
	var m Map[int]
	for i := range 10 {
		m.Swap(new(sql.DB), i)
	}
	runtime.GC()
	runtime.GC()
	m.Swap(&globalPool, 0)
	count := 0
	for range m.values.Range {
		count++
	}
	if count != 1 {
		t.Errorf("got %d values, want 1", count)
	}
}
