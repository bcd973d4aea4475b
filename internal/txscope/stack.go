package txscope

import (
	"reflect"
	"runtime"
	"sync/atomic"

	"github.com/gorm-idempotency/idempotency/internal/txscope/goroutine"
)

// A goroutine's profiler labels identify the handler that runs on it or started it: see sharedtx.Current. Other code may
// replace those labels, so the handler's own goroutine also records the handler on its call stack.
//
// Each running handler has a stack ID. runWithStackID calls the handler through one call of encodeZero or encodeOne per
// binary digit of that ID, and searchStack reads the digits back from the frames. The leading 1 is implicit. For the
// ID 6, or binary 110, the calls are:
//
//	runWithStackID -> encodeZero -> encodeOne -> handler
//
// Reading a stack costs tens of microseconds, so it is done only on a goroutine that the registry lists as a handler's.
// Where goroutines cannot be told apart (see goroutine.Distinct), that is every goroutine while a handler runs.

// runWithStackID runs the handler of s with id encoded on the stack. id must be at least 1.
//
//go:noinline
func runWithStackID(id int, s *Scope) error { return encodeID(id, s) }

// encodeID adds a frame for the lowest of the remaining digits, or calls the handler if only the leading 1 remains.
//
//go:noinline
func encodeID(digits int, s *Scope) error {
	switch {
	case digits == 1:
		return s.handler(s.Tx)
	case digits%2 == 0:
		return encodeZero(digits/2, s)
	default:
		return encodeOne(digits/2, s)
	}
}

//go:noinline
func encodeZero(digits int, s *Scope) error { return encodeID(digits, s) }

//go:noinline
func encodeOne(digits int, s *Scope) error { return encodeID(digits, s) }

// The functions that searchStack looks for.
var (
	startFrame = frameOf(runWithStackID)
	zeroFrame  = frameOf(encodeZero)
	oneFrame   = frameOf(encodeOne)
)

func frameOf(function any) *runtime.Func {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer())
}

// scopeOnStack returns the innermost handler without ContextOnly that this goroutine is running, or nil.
func scopeOnStack() *Scope {
	if running.byGoroutine.Load() == 0 {
		return nil
	}
	return searchStack(func(s *Scope) bool { return !s.ContextOnly })
}

// anyScopeOnStack is like scopeOnStack, but includes handlers with ContextOnly.
func anyScopeOnStack() *Scope {
	if Idle() {
		return nil
	}
	return searchStack(func(*Scope) bool { return true })
}

// stackWalks counts how often searchStack has read a stack, for tests.
var stackWalks atomic.Int64

// searchStack returns the innermost matching handler that this goroutine is running, or nil.
func searchStack(matches func(*Scope) bool) *Scope {
	if !running.hasHandlerOn(goroutine.Current()) {
		return nil
	}
	for size := 64; ; size *= 4 {
		stack := make([]uintptr, size)
		stackWalks.Add(1)
		depth := runtime.Callers(0, stack)
		id := 1 // The frames start at the innermost call, so the digits come most significant first.
		for _, pc := range stack[:depth] {
			switch runtime.FuncForPC(pc - 1) {
			case zeroFrame:
				id *= 2
			case oneFrame:
				id = 2*id + 1
			case startFrame:
				if s := running.handler(id); s != nil && matches(s) {
					return s
				}
				id = 1
			}
		}
		sawWholeStack := depth < size
		if sawWholeStack {
			return nil
		}
	}
}
