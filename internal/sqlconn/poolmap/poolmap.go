// Package poolmap remembers a value for each connection pool, without keeping the pool from being garbage collected. A
// plugin may outlive any number of pools, such as one per tenant, and is not notified when they are closed.
//
// The package may import only the standard library.
package poolmap

import (
	"reflect"
	"sync"
	"weak"
)

// Map maps pools to values. A pool must be comparable, and its value must not refer to it. A pool that is not a pointer
// has no lifetime of its own, so it stays in the map.
//
// The zero value is ready for use. It is safe for concurrent use.
type Map[V any] struct{ values sync.Map }

// Load returns the value of a pool, if it has one.
func (m *Map[V]) Load(pool any) (value V, found bool) {
	stored, found := m.values.Load(keyOf(pool))
	if !found {
		return value, false
	}
	return stored.(V), true
}

// Swap sets the value of a pool, and reports whether it already had one. Adding a pool drops the values of those that
// have been collected.
func (m *Map[V]) Swap(pool any, value V) (replaced bool) {
	if _, replaced := m.values.Swap(keyOf(pool), value); replaced {
		return true
	}
	for key := range m.values.Range {
		if pointer, isWeak := key.(weakKey); isWeak && pointer.address.Value() == nil {
			m.values.Delete(key)
		}
	}
	return false
}

// weakKey identifies a pool that is a pointer. It includes the type, because a struct and its first field have the same
// address.
type weakKey struct {
	poolType reflect.Type
	address  weak.Pointer[byte]
}

func keyOf(pool any) any {
	pointer := reflect.ValueOf(pool)
	if pointer.Kind() != reflect.Pointer || pointer.Type().Elem().Size() == 0 {
		return pool
	}
	return weakKey{poolType: pointer.Type(), address: weak.Make((*byte)(pointer.UnsafePointer()))}
}
