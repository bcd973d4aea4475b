// Package weakmap remembers a value for each pool or transaction, without keeping that from being garbage collected. A
// plugin may outlive any number of them, such as a pool per tenant, and is not notified when they end.
//
// The package may import only the standard library.
package weakmap

import (
	"reflect"
	"sync"
	"weak"
)

// Map maps objects to values. An object must be comparable, and its value must not refer to it. An object that is not a pointer
// has no lifetime of its own, so it stays in the map.
//
// The zero value is ready for use. It is safe for concurrent use.
type Map[V any] struct{ values sync.Map }

// Load returns the value of an object, if it has one.
func (m *Map[V]) Load(object any) (value V, found bool) {
	stored, found := m.values.Load(keyOf(object))
	if !found {
		return value, false
	}
	return stored.(V), true
}

// Swap sets the value of an object, and reports whether it already had one. Adding an object drops the values of those that
// have been collected.
func (m *Map[V]) Swap(object any, value V) (replaced bool) {
	if _, replaced := m.values.Swap(keyOf(object), value); replaced {
		return true
	}
	for key := range m.values.Range {
		if pointer, isWeak := key.(weakKey); isWeak && pointer.address.Value() == nil {
			m.values.Delete(key)
		}
	}
	return false
}

// weakKey identifies an object that is a pointer. It includes the type, because a struct and its first field have the same
// address.
type weakKey struct {
	objectType reflect.Type
	address    weak.Pointer[byte]
}

func keyOf(object any) any {
	pointer := reflect.ValueOf(object)
	if pointer.Kind() != reflect.Pointer || pointer.Type().Elem().Size() == 0 {
		return object
	}
	return weakKey{objectType: pointer.Type(), address: weak.Make((*byte)(pointer.UnsafePointer()))}
}
