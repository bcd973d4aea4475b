//go:build gc && !purego && (amd64 || arm64)

package txscope

import (
	"context"
	"runtime/pprof"
	"sync"
	"testing"
)

func atDepth(frames int, fn func()) {
	if frames == 0 {
		fn()
		return
	}
	atDepth(frames-1, fn)
}

func TestRoutingAnUnrelatedStatementDoesNotAllocate(t *testing.T) {
	_, end := startHandler(t)
	defer end()

	for name, run := range map[string]func(statement func()){
		"same goroutine": func(statement func()) { statement() },
		"deep stack":     func(statement func()) { atDepth(80, statement) },
		"new goroutine": func(statement func()) {
			var done sync.WaitGroup
			done.Go(statement)
			done.Wait()
		},
		"own profiler labels": func(statement func()) {
			pprof.Do(t.Context(), pprof.Labels("route", "/orders"), func(context.Context) { statement() })
		},
		"goroutine that has run a handler": func(statement func()) {
			_ = new(Scope).RunBefore(t.Context(), func(context.Context) error { return nil })
			statement()
		},
	} {
		run(func() {
			if allocations := routingAllocations(t); allocations != 0 {
				t.Errorf("%s: got %v allocations, want 0", name, allocations)
			}
		})
	}
}
