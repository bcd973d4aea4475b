package failurelog

import (
	"context"
	"reflect"
	"slices"
	"sync"
)

// maxRoutingKeys bounds the memory used for a driver that keeps reading new context keys.
const maxRoutingKeys = 64

// routing determines which calls may share a statement. Sharing keeps the queue from overflowing: in a busy pool, a writer
// waits for each connection as long as a delivery does, so it must write the failures of many deliveries at a time.
//
// A pool may choose the database or schema by context, even a *sql.DB, through its driver's hooks. It can only do so by
// reading context values. routing records the keys that are read during writes: contexts that have equal values for all
// of them lead to the same table.
type routing struct {
	mu         sync.Mutex
	keys       []any
	incomplete bool // A key could not be recorded, so calls never share a statement.
}

// watchedContext records the keys that are read from a context.
type watchedContext struct {
	context.Context

	routing *routing
}

// Value implements context.Context.
func (c *watchedContext) Value(key any) any {
	c.routing.record(key)
	return c.Context.Value(key)
}

func (r *routing) record(key any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case !isComparable(key), len(r.keys) == maxRoutingKeys:
		r.incomplete = true
	case !slices.Contains(r.keys, key):
		r.keys = append(r.keys, key)
	}
}

// destination holds the context values that may have chosen a table. A nil destination is unknown and matches nothing.
type destination map[any]any

// destinationOf returns the destination of a context that has been used for a successful write.
func (r *routing) destinationOf(ctx context.Context) destination {
	r.mu.Lock()
	keys := r.keys
	incomplete := r.incomplete
	r.mu.Unlock()
	if incomplete {
		return nil
	}
	d := make(destination, len(keys))
	for _, key := range keys {
		d[key] = ctx.Value(key)
		if !isComparable(d[key]) {
			return nil
		}
	}
	return d
}

func (d destination) matches(ctx context.Context) bool {
	for key, value := range d {
		if ctx.Value(key) != value {
			return false
		}
	}
	return d != nil
}

func isComparable(value any) bool {
	return value == nil || reflect.ValueOf(value).Comparable()
}
