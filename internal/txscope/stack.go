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

// runNumbered runs the handler of a scope. The number is at least 1.
//
//go:noinline
func runNumbered(number int, s *Scope) error { return spell(number, s) }

//go:noinline
func spell(rest int, s *Scope) error {
	switch {
	case rest == 1:
		return s.handler(s.Tx)
	case rest%2 == 0:
		return zero(rest/2, s)
	}
	return one(rest/2, s)
}

//go:noinline
func zero(rest int, s *Scope) error { return spell(rest, s) }

//go:noinline
func one(rest int, s *Scope) error { return spell(rest, s) }

// These functions, as frames of a stack are told apart.
var startFrame, zeroFrame, oneFrame = frameOf(runNumbered), frameOf(zero), frameOf(one)

func frameOf(function any) *runtime.Func {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer())
}

// here is the scope of the innermost handler that this goroutine runs, or was started in, or nil.
func here() *Scope {
	if part := sharedtx.Current(); part != nil {
		return OwnerOf(part)
	}
	return onStack()
}

// merelyStarted reports whether a call belongs to a handler only because that has started the goroutine. Then it may
// mean another database, or be a delivery of its own.
func merelyStarted(ctx context.Context) bool {
	_, marked := ctx.Value(scopeKey{}).(*Scope)
	return !marked && sharedtx.Current() != nil && onStack() == nil
}

// onStack returns the innermost handler that this goroutine runs and that statements may find that way, or nil.
func onStack() *Scope {
	if running.byGoroutine.Load() == 0 {
		return nil
	}
	return searchStack(func(s *Scope) bool { return !s.ContextOnly })
}

// anyOnStack is like onStack, but includes handlers with ContextOnly.
func anyOnStack() *Scope {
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
