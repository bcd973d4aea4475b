package txscope

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
)

// The next delivery retries a failed handler, including the work that it left running. A write that arrives after the
// rollback would therefore happen twice, so it is rejected. A goroutine that a failed handler started is an orphan.
//
// ErrSkip counts as a failure here. It stores no key, so each duplicate of the event would repeat the write.

const reasonLateWrite = "the handler already failed and was rolled back, so a retry would repeat this write; " +
	"use idempotency.WithoutScope for a write that must survive the failure"

// failedHandler is what orphans retain of their handler. It must not refer to their profiler labels, because sharedtx
// keeps it until those are garbage collected.
type failedHandler struct {
	key      store.Key
	callers  []lineage.Lineage
	warnings *Warnings
	syntax   sqltext.Syntax
	// rejectionError is Config.RejectionError.
	rejectionError func(key store.Key, operation, table, reason string) error
}

func (s *Scope) asFailed() failedHandler {
	return failedHandler{
		key:            s.Key.Key,
		callers:        s.callerLineages(),
		warnings:       s.Warnings,
		syntax:         s.Store.Syntax(),
		rejectionError: s.RejectionError,
	}
}

// failOnLaterRollback marks a successful nested handler as failed if the enclosing handler later rolls its key back.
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
	return s.RejectionError(s.Key.Key, string(opRaw), sqltext.WrittenTable(query), reasonLateWrite)
}

// RejectLate returns err if db comes from a handler that has failed, and nil otherwise. subtx is the result of Find for
// db. If only the goroutine links the call to that handler, only its first call is rejected, as with writes.
func RejectLate(db *gorm.DB, subtx *sharedtx.Subtx, err error) error {
	if failedScope(db.Statement.Context) != nil || subtx.RolledBack() {
		return err
	}
	_, isOrphan := orphanOf(contextOf(db), subtx)
	if isOrphan && OwnerOf(subtx) != nil {
		detachOrphan(subtx, err)
		return err
	}
	return nil
}

// rejectFailedContext rejects every write that has the context of a failed handler.
func (r Router) rejectFailedContext(db *gorm.DB, op operation) {
	if db.Error != nil || db.Statement.Context == nil {
		return
	}
	if s := failedScope(db.Statement.Context); s != nil && !isRead(db, op) {
		_ = db.AddError(r.RejectionError(s.Key.Key, string(op), tableOf(db), reasonLateWrite))
	}
}

// failedScope returns the innermost failed handler that ctx belongs to, or nil.
func failedScope(ctx context.Context) *Scope {
	s, _ := markedScope(ctx)
	for s != nil && !s.rolledBack.Load() {
		s = s.Outer()
	}
	return s
}

// rejectOrphan rejects the first write of a goroutine that a failed handler started. It lets later ones through,
// because the goroutine may be a shared worker.
//
// target is where the statement would run, or nil. Determine it first: the goroutine's handler may fail meanwhile.
func (r Router) rejectOrphan(db *gorm.DB, op operation, target *sharedtx.Subtx) {
	failed, isOrphan := orphanOf(contextOf(db), target)
	if !isOrphan || db.Error != nil || isRead(db, op) {
		return
	}
	err := r.RejectionError(failed.key, string(op), tableOf(db), reasonLateWrite)
	detachOrphan(target, err)
	_ = db.AddError(err)
}

// rejectLateQuery is rejectFailedContext and rejectOrphan for a statement that bypasses GORM's callbacks.
func rejectLateQuery(ctx context.Context, target *sharedtx.Subtx, query string) error {
	if s := failedScope(ctx); s != nil && !s.Store.Syntax().IsRead(query) {
		return s.RejectLateWrite(query)
	}
	failed, isOrphan := orphanOf(ctx, target)
	if !isOrphan || failed.syntax.IsRead(query) {
		return nil
	}
	err := failed.rejectionError(failed.key, string(opRaw), sqltext.WrittenTable(query), reasonLateWrite)
	detachOrphan(target, err)
	return err
}

// orphanOf returns the failed handler that started this goroutine, unless the statement is recognisably not its work.
func orphanOf(ctx context.Context, target *sharedtx.Subtx) (failed failedHandler, isOrphan bool) {
	failed, ok := sharedtx.Orphan().(failedHandler)
	if !ok {
		return failedHandler{}, false
	}
	if isMarked(ctx) || isOtherWork(ctx, failed.callers) {
		return failedHandler{}, false
	}
	owner := OwnerOf(target)
	usesOtherHandlersTx := owner != nil && !target.RolledBack() && !sharedtx.Current().Within(owner.Subtx)
	runsHandler := runningScope() != nil // pprof.Do with the failed handler's context leaves its labels behind.
	return failed, !usesOtherHandlersTx && !runsHandler
}

// detachOrphan makes this goroutine an ordinary one after its call was rejected with err. The goroutine may be a worker
// that serves the next delivery in target's transaction. That must not commit without the work, so it fails too.
func detachOrphan(target *sharedtx.Subtx, err error) {
	sharedtx.ClearOrphan()
	if target == nil {
		return
	}
	for _, s := range running.handlersOutside(target) {
		s.recordRejection(err)
	}
}
