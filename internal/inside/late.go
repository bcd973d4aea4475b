package inside

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txpool"
)

// A failed handler runs again with the next delivery, and so does the work that it left behind. A write that arrives
// after the rollback would therefore happen twice.

const lateWrite = "the handler has failed and was rolled back, and the next delivery repeats this write; " +
	"use idempotency.WithoutScope for a write that must survive the failure"

func (s *Scope) asFailed() failedHandler { return failedHandler{key: s.Key.Key, callers: s.callers()} }

// failOnLaterRollback treats a nested handler that has succeeded as failed once the outer one rolls its key back.
func (s *Scope) failOnLaterRollback() {
	if s.Outer() == nil {
		return
	}
	s.Around.OnUndo(func() {
		s.rolledBack.Store(true)
		s.Part.OrphanGoroutines(s.asFailed())
	})
}

// RejectLateWrite implements txpool.Supervisor.
func (s *Scope) RejectLateWrite(query string) error {
	return s.Owner.Refused("raw", sqltext.WrittenTable(query), lateWrite)
}

// Late reports whether a handle comes from a handler that has failed. part is the handle's, as Find has returned it.
func Late(db *gorm.DB, part *txpool.Part) bool {
	if failedScope(db.Statement.Context) != nil {
		return true
	}
	if Of(part) == nil {
		return false
	}
	_, orphan := orphanOf(db, part)
	return orphan || part.Discarded()
}

// rejectFailedContext rejects every write that has the context of a failed handler.
func (r Router) rejectFailedContext(db *gorm.DB, operation string) {
	if db.Error != nil || db.Statement.Context == nil {
		return
	}
	if s := failedScope(db.Statement.Context); s != nil && !reads(db, operation) {
		_ = db.AddError(r.Refused(s.Key.Key, operation, tableOf(db), lateWrite))
	}
}

// failedScope returns the innermost failed handler that ctx belongs to, or nil.
func failedScope(ctx context.Context) *Scope {
	s, _ := ctx.Value(scopeKey{}).(*Scope)
	for s != nil && !s.rolledBack.Load() {
		s = s.Outer()
	}
	return s
}

// rejectOrphan rejects the first write of a goroutine that a failed handler started. It lets later ones through,
// because the goroutine may be a shared worker.
//
// target is where the statement would run, or nil. Determine it first: the goroutine's handler may fail meanwhile.
func (r Router) rejectOrphan(db *gorm.DB, operation string, target *txpool.Part) {
	failed, orphan := orphanOf(db, target)
	if !orphan || db.Error != nil || reads(db, operation) {
		return
	}
	txpool.Detach()
	err := r.Refused(failed.key, operation, tableOf(db), lateWrite)
	_ = db.AddError(err)
	if target == nil {
		return
	}
	// The worker may be serving the next call in this transaction, which must not commit without the write.
	for _, s := range running.handlersOutside(target) {
		s.refused.CompareAndSwap(nil, &err)
	}
}

// orphanOf returns the failed handler that started this goroutine, unless the statement is recognisably not its work.
func orphanOf(db *gorm.DB, target *txpool.Part) (_ failedHandler, orphan bool) {
	failed, orphan := txpool.Orphan().(failedHandler)
	if !orphan {
		return failedHandler{}, false
	}
	ctx := contextOf(db)
	here := txpool.Here()
	sameTransaction := here != nil && target != nil && here.Transaction() == target.Transaction()
	hasAnotherHandlersHandle := Of(target) != nil && !sameTransaction
	if hasAnotherHandlersHandle || ctx.Value(scopeKey{}) != nil || isOtherWork(ctx, failed.callers) {
		return failedHandler{}, false
	}
	return failed, true
}
