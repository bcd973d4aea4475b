package txscope

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// A failed handler runs again with the next delivery, and so does the work that it left behind. A write that arrives
// after the rollback would therefore happen twice.

const reasonLateWrite = "the handler has failed and was rolled back, and the next delivery repeats this write; " +
	"use idempotency.WithoutScope for a write that must survive the failure"

func (s *Scope) asFailed() failedHandler {
	return failedHandler{key: s.Key.Key, callers: s.callerLineages()}
}

// failOnLaterRollback treats a nested handler that has succeeded as failed once the outer one rolls its key back.
func (s *Scope) failOnLaterRollback() {
	if s.Outer() == nil {
		return
	}
	s.Parent.OnRollback(func() {
		s.rolledBack.Store(true)
		s.Subtx.OrphanGoroutines(s.asFailed())
	})
}

// RejectLateWrite implements sharedtx.Supervisor.
func (s *Scope) RejectLateWrite(query string) error {
	return s.Owner.RejectionError("raw", sqltext.WrittenTable(query), reasonLateWrite)
}

// RejectLate returns err if a handle comes from a handler that has failed. part is the handle's, as Find has returned
// it. Like a write, only the first call of a goroutine is rejected if nothing else connects it to that handler.
func RejectLate(db *gorm.DB, part *sharedtx.Subtx, err error) error {
	if failedScope(db.Statement.Context) != nil || part.RolledBack() {
		return err
	}
	if _, orphan := orphanOf(db, part); orphan && OwnerOf(part) != nil {
		detachOrphan(part, err)
		return err
	}
	return nil
}

// rejectFailedContext rejects every write that has the context of a failed handler.
func (r Router) rejectFailedContext(db *gorm.DB, operation string) {
	if db.Error != nil || db.Statement.Context == nil {
		return
	}
	if s := failedScope(db.Statement.Context); s != nil && !isRead(db, operation) {
		_ = db.AddError(r.RejectionError(s.Key.Key, operation, tableOf(db), reasonLateWrite))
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
func (r Router) rejectOrphan(db *gorm.DB, operation string, target *sharedtx.Subtx) {
	failed, orphan := orphanOf(db, target)
	if !orphan || db.Error != nil || isRead(db, operation) {
		return
	}
	err := r.RejectionError(failed.key, operation, tableOf(db), reasonLateWrite)
	detachOrphan(target, err)
	_ = db.AddError(err)
}

// orphanOf returns the failed handler that started this goroutine, unless the statement is recognisably not its work.
func orphanOf(db *gorm.DB, target *sharedtx.Subtx) (_ failedHandler, orphan bool) {
	failed, orphan := sharedtx.Orphan().(failedHandler)
	if !orphan {
		return failedHandler{}, false
	}
	ctx := contextOf(db)
	if ctx.Value(scopeKey{}) != nil || isOtherWork(ctx, failed.callers) {
		return failedHandler{}, false
	}
	owner := OwnerOf(target)
	hasAnotherHandlersHandle := owner != nil && !target.RolledBack() && !sharedtx.Current().Within(owner.Subtx)
	runsAHandler := scopeOnStack() != nil // pprof.Do with the failed handler's context leaves its labels behind.
	return failed, !hasAnotherHandlersHandle && !runsAHandler
}

// detachOrphan is called when a call of this goroutine is rejected with err. The goroutine may be a worker that serves
// the next delivery in target's transaction, which must not commit without that work.
func detachOrphan(target *sharedtx.Subtx, err error) {
	sharedtx.Detach()
	if target == nil {
		return
	}
	for _, s := range running.handlersOutside(target) {
		s.rejection.CompareAndSwap(nil, &err)
	}
}
