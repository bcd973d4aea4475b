package txscope

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
)

// A repository that keeps its current transaction in a shared field lends it to other requests. Their writes would commit with
// the wrong event, and their retries would repeat them. A write is therefore rejected if its context or its goroutine is that of
// a handler in another transaction.

const reasonOtherDelivery = "it would commit with another delivery, because it uses that delivery's transaction or context; " +
	"pass those as arguments, and do not keep them in a field that requests share; " +
	"if this is intentional, give that transaction a context from idempotency.WithoutScope"

// intruderIn returns the handler in another transaction that a statement in subtx comes from, or nil.
func intruderIn(ctx context.Context, subtx *sharedtx.Subtx) *Scope {
	if isDetached(ctx) {
		return nil
	}
	onGoroutine := anyRunningScope()
	if onGoroutine.isOutside(subtx) && !onGoroutine.ContextOnly {
		return onGoroutine
	}
	// The handler of an independent inner delivery may give its own tx the context of the handler that has called it.
	if byContext := runningScopeOf(ctx); byContext.isOutside(subtx) && !onGoroutine.wasCalledBy(byContext) {
		return byContext
	}
	return nil
}

// rejectIntrusion rejects a write of s in subtx, which is in another transaction.
//
// Unless the write has the context of s, it may also be the work of subtx's own handler, which must not commit without it. Nor
// must that handler commit if the repository responds to the error by rolling subtx back.
func (s *Scope) rejectIntrusion(ctx context.Context, subtx *sharedtx.Subtx, operation, table string) error {
	err := s.Reject(operation, table, reasonOtherDelivery)
	switch owner := OwnerOf(subtx); {
	case owner == nil:
	case runningScopeOf(ctx) == s:
		subtx.OnRollback(func() { owner.recordRejection(err) })
	default:
		owner.recordRejection(err)
	}
	return err
}

// runningScopeOf returns the innermost handler of ctx that has not returned, or nil. Unlike [FromContext], it never waits.
func runningScopeOf(ctx context.Context) *Scope {
	s, _ := markedScope(ctx)
	for s != nil && s.Returned() {
		s = s.Outer()
	}
	return s
}

// isOutside reports whether s is a handler in another transaction than subtx. s may be nil.
func (s *Scope) isOutside(subtx *sharedtx.Subtx) bool {
	return s != nil && s.Subtx.Transaction() != subtx.Transaction()
}

// wasCalledBy reports whether the handler other has led to the call of s, which must be nil or running on this goroutine.
func (s *Scope) wasCalledBy(other *Scope) bool {
	return s != nil && (s.caller.handler == other || s.caller.handler.wasCalledBy(other))
}
