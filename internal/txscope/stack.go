package txscope

import (
	"context"
	"reflect"
	"runtime"

	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// A goroutine knows the handler that it was started in: see sharedtx.Here. The handler's own may have lost that to
// somebody else's labels, but its stack can be asked: the functions below call each other in an order that spells the
// handler's number, in binary digits. That costs a delivery next to nothing, and only a statement that has lost its
// context has the stack read.

// runWithStackID runs the handler of a scope. The number is at least 1.
//
//go:noinline
func runWithStackID(number int, s *Scope) error { return encodeID(number, s) }

//go:noinline
func encodeID(rest int, s *Scope) error {
	switch {
	case rest == 1:
		return s.handler(s.Tx)
	case rest%2 == 0:
		return encodeZero(rest/2, s)
	}
	return encodeOne(rest/2, s)
}

//go:noinline
func encodeZero(rest int, s *Scope) error { return encodeID(rest, s) }

//go:noinline
func encodeOne(rest int, s *Scope) error { return encodeID(rest, s) }

// These functions, as frames of a stack are told apart.
var startFrame, zeroFrame, oneFrame = frameOf(runWithStackID), frameOf(encodeZero), frameOf(encodeOne)

func frameOf(function any) *runtime.Func {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer())
}

// goroutineScope is the scope of the innermost handler that this goroutine runs, or was started in, or nil.
func goroutineScope() *Scope {
	if part := sharedtx.Current(); part != nil {
		return OwnerOf(part)
	}
	return scopeOnStack()
}

// inheritedFromGoroutine reports whether a call belongs to a handler only because that has started the goroutine. Then it may
// mean another database, or be a delivery of its own.
func inheritedFromGoroutine(ctx context.Context) bool {
	_, marked := ctx.Value(scopeKey{}).(*Scope)
	return !marked && sharedtx.Current() != nil && scopeOnStack() == nil
}

// scopeOnStack returns the innermost handler that this goroutine runs and that statements may find that way, or nil.
func scopeOnStack() *Scope {
	if running.byGoroutine.Load() == 0 {
		return nil
	}
	return searchStack(func(s *Scope) bool { return !s.ContextOnly })
}

// anyScopeOnStack is like onStack, but includes handlers with ContextOnly.
func anyScopeOnStack() *Scope {
	if Idle() {
		return nil
	}
	return searchStack(func(*Scope) bool { return true })
}

// searchStack returns the innermost matching handler that this goroutine runs, or nil.
func searchStack(matches func(*Scope) bool) *Scope {
	for size := 64; ; size *= 4 {
		stack := make([]uintptr, size)
		depth := runtime.Callers(0, stack)
		number := 1 // the leading digit, which stands next to the handler
		for _, frame := range stack[:depth] {
			switch runtime.FuncForPC(frame - 1) {
			case zeroFrame:
				number *= 2
			case oneFrame:
				number = 2*number + 1
			case startFrame:
				if s := running.handler(number); s != nil && matches(s) {
					return s
				}
				number = 1
			}
		}
		if depth < size {
			return nil
		}
	}
}
