package txscope

import (
	"context"
	"database/sql"
	"runtime"
	"runtime/pprof"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/goroutine"
)

// The registry belongs to the whole process, so these tests do not run in parallel.

// withoutLabels runs fn as the handler of s, after replacing its profiler labels. Only the registry can then find it.
func withoutLabels(s *Scope, fn func(handler context.Context)) {
	_ = s.RunBefore(context.Background(), func(handler context.Context) error {
		pprof.SetGoroutineLabels(context.Background())
		fn(handler)
		return nil
	})
}

func assertFound(t *testing.T, when string, want context.Context) {
	t.Helper()
	wantScope, _ := want.(*Scope)
	if found := FromContext(context.Background()); found != wantScope {
		t.Errorf("%s: got scope %p, want %p", when, found, wantScope)
	}
}

func TestInnermostHandlerIsFoundWithoutLabels(t *testing.T) {
	withoutLabels(new(Scope), func(outer context.Context) {
		withoutLabels(new(Scope), func(inner context.Context) { assertFound(t, "in a nested handler", inner) })
		assertFound(t, "after a nested handler", outer)

		withoutLabels(&Scope{ContextOnly: true}, func(context.Context) { assertFound(t, "in a handler with ContextOnly", outer) })

		func() {
			defer func() { _ = recover() }()
			withoutLabels(new(Scope), func(context.Context) { panic("nested") })
		}()
		assertFound(t, "after a nested handler has panicked", outer)

		var other sync.WaitGroup
		other.Go(func() { assertFound(t, "on another goroutine", nil) })
		other.Wait()
	})
}

// The runtime reuses handles, so a goroutine that stayed registered would pass its handler on to an unrelated one.
func TestGoroutineIsUnregisteredHoweverItsHandlerEnds(t *testing.T) {
	for name, end := range map[string]func(){
		"return": func() {},
		"panic":  func() { panic("handler") },
		"Goexit": runtime.Goexit,
	} {
		var handle goroutine.Handle
		var ended sync.WaitGroup
		ended.Go(func() {
			defer func() { _ = recover() }()
			handle = goroutine.Current()
			withoutLabels(new(Scope), func(context.Context) {
				withoutLabels(new(Scope), func(context.Context) { end() })
			})
		})
		ended.Wait()
		if running.innermostOn(handle) != nil || running.byGoroutine.Load() != 0 {
			t.Errorf("%s: the goroutine is still registered", name)
		}
	}
}

// routingAllocations returns how often the callbacks and the pool allocate for a statement that belongs to no handler.
// Formatting a stack trace allocates.
func routingAllocations(t *testing.T) float64 {
	t.Helper()
	pool := sql.OpenDB(unusedConnector{})
	defer pool.Close()
	db := &gorm.DB{Config: &gorm.Config{}, Statement: &gorm.Statement{ConnPool: newRoutingPool(pool), Context: t.Context()}}
	beforeSend := Router{}.beforeSend(opQuery)
	beforeAll := beforeAll(opQuery)
	afterAll := afterAll(opQuery)
	return testing.AllocsPerRun(100, func() {
		beforeAll(db)
		beforeSend(db)
		resolvePool(db.Statement.Context, pool, "")
		finishDirect(db)
		afterAll(db)
	})
}

// This also holds on the platforms where identifying a goroutine is slow.
func TestRoutingWithContextOnlyDoesNotAllocate(t *testing.T) {
	withoutLabels(&Scope{ContextOnly: true}, func(context.Context) {
		if allocations := routingAllocations(t); allocations != 0 {
			t.Errorf("got %v allocations, want 0", allocations)
		}
	})
}
