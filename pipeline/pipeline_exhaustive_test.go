//go:build exhaustive

package pipeline

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"
)

// Cancelled deliveries must not leak goroutines, as they did with pgx before 5.9. The test is not parallel, because it
// would count the goroutines of other tests.
func TestCancelledDeliveriesLeakNoGoroutines(t *testing.T) {
	db, _ := open(t, nil)
	holder := db.Begin()
	defer holder.Rollback()
	must(t, holder.Exec("LOCK TABLE idempotency_keys").Error) // Claims block on this lock.
	const deliveries = 30
	for n := range deliveries {
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		err := deliver(db.WithContext(ctx), fmt.Sprint(n))
		cancel()
		if err == nil {
			t.Fatal("a delivery outlived its context")
		}
	}
	countWatchers := func() int {
		stacks := make([]byte, 1<<22)
		return strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "ctxwatch.(*ContextWatcher).Watch.func1(")
	}
	for deadline := time.Now().Add(10 * time.Second); countWatchers() > deliveries/3; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("got %d pgx goroutines after %d deliveries, want at most %d", countWatchers(), deliveries, deliveries/3)
		}
	}
}
