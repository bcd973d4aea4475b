package inside

import (
	"context"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/gormconn"
)

// A write that fails because its own context has ended is a transient failure too: a redelivery gets a new context.
// database/sql rejects such a write before it has SQL or reaches the transaction, so its call site identifies it.

// WriteExpired implements txpool.Supervisor. Cancellation counts only once the caller has gone. Before that, the handler
// has cancelled the write itself, and would do so in every delivery.
func (s *Scope) WriteExpired(err error, callers []uintptr) {
	callerHasGone := s.OutlastedCaller != nil && s.OutlastedCaller.Err() != nil
	if callerHasGone || errors.Is(err, context.DeadlineExceeded) {
		s.failed.add(failedStatement{site: gormconn.Line(callers), err: err})
	}
}

// noteExpiredStatement records a GORM write of a handler that has failed, and whose context has ended.
func noteExpiredStatement(db *gorm.DB, operation string) {
	ctx := db.Statement.Context
	if db.Error == nil || Idle() || db.DryRun || ctx == nil || ctx.Err() == nil || reads(db, operation) {
		return
	}
	part, _ := find(db)
	if part == nil {
		return
	}
	if s := Of(innermost(ctx, part)); s != nil {
		s.WriteExpired(ctx.Err(), gormconn.Callers())
	}
}

// forgetExpiredWrites is called after a success, which is the retry of any expired write at the same call site.
func (s *Scope) forgetExpiredWrites() {
	hasSite := func(failed failedStatement) bool { return failed.site != "" }
	if s.SeveralEvents || s.failed.find(hasSite) == nil {
		return
	}
	site := gormconn.Line(gormconn.Callers())
	s.failed.remove(func(failed failedStatement) bool { return hasSite(failed) && failed.site == site })
}
