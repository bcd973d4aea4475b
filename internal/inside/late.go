package inside

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txpool"
)

// A failed handler runs again with the next delivery, and so does the work that it left behind. A write that arrives
// after the rollback would therefore happen twice.

const lateWrite = "the handler has failed and was rolled back, and the next delivery repeats this write; " +
	"use idempotency.WithoutScope for a write that must survive the failure"

// RejectLateWrite implements txpool.Supervisor.
func (s *Scope) RejectLateWrite(query string) error {
	return s.Owner.Refused("raw", sqltext.WrittenTable(query), lateWrite)
}

// rejectFailedContext rejects every write that has the context of a failed handler.
func (r Router) rejectFailedContext(db *gorm.DB, operation string) {
	if db.Error != nil || db.Statement.Context == nil {
		return
	}
	s, _ := db.Statement.Context.Value(scopeKey{}).(*Scope)
	for ; s != nil; s = s.Outer() {
		if s.rolledBack.Load() && !reads(db, operation) {
			_ = db.AddError(r.Refused(s.Key.Key, operation, tableOf(db), lateWrite))
			return
		}
	}
}

// rejectOrphan rejects the first write of a goroutine that a failed handler started. It lets later ones through,
// because the goroutine may be a shared worker.
func (r Router) rejectOrphan(db *gorm.DB, operation string) {
	failed, orphan := txpool.Orphan().(failedHandler)
	if !orphan || db.Error != nil || reads(db, operation) {
		return
	}
	ctx := db.Statement.Context
	if ctx.Value(scopeKey{}) != nil || isOtherWork(ctx, failed.callers) {
		return
	}
	txpool.Detach()
	_ = db.AddError(r.Refused(failed.key, operation, tableOf(db), lateWrite))
}
