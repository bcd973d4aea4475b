package txscope

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// A repository that keeps its current transaction in a shared field lends it to other requests. Their writes would commit with
// the wrong event, and their retries would repeat them. A write on a transaction's handle is therefore rejected if its context or its
// goroutine is that of a handler in another transaction. A write on a pool is never rejected here, because its context selects its handler.

const reasonOtherDelivery = "it uses the transaction of another delivery, and would commit with the wrong event; " +
	"pass each transaction as an argument, and do not keep it in a field that requests share"

// CheckSender implements sharedtx.Supervisor. Unlike Router.checkAllowed, it also sees the statements that bypass GORM.
func (s *Scope) CheckSender(ctx context.Context, tx *sharedtx.Subtx, query string) error {
	if tx == nil {
		return s.checkGuess(ctx, query)
	}
	if intruder := intruderIn(ctx, tx); intruder != nil && !s.Store.Syntax().IsRead(query) {
		return intruder.rejectIntrusion(ctx, tx, string(opRaw), sqltext.WrittenTable(query))
	}
	return nil
}

// intruderIn returns the handler in another transaction that a statement on the handle of subtx comes from, or nil.
func intruderIn(ctx context.Context, subtx *sharedtx.Subtx) *Scope {
	if isDetached(ctx) {
		return nil
	}
	// A handler can run another's job, which begins a transaction with its own context.
	onGoroutine := anyRunningScope()
	if onGoroutine.isOutside(subtx) && !onGoroutine.ContextOnly && !sharedtx.Current().Within(subtx) {
		return onGoroutine
	}
	// The handler of an independent inner delivery can give its own tx the context of the handler that has called it.
	if byContext := runningScopeOf(ctx); byContext.isOutside(subtx) && !OwnerOf(subtx).derivesFrom(byContext) {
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

// derivesFrom reports whether the context of s derives from that of other, even through [Detach]. s may be nil.
func (s *Scope) derivesFrom(other *Scope) bool {
	return s != nil && s.Context != nil && s.Value(other) != nil
}
