package inside

import (
	"context"
	"errors"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqltext"
)

// A write that fails because its own context has ended is a transient failure too: a redelivery gets a new context.
// database/sql rejects such a write before it has SQL or reaches the transaction, so its call site identifies it.

// WriteExpired implements txpool.Supervisor. Cancellation counts only once the caller has gone. Before that, the handler
// has cancelled the write itself, and would do so in every delivery.
func (s *Scope) WriteExpired(err error, callers []uintptr) {
	callerHasGone := s.CallerErr != nil && s.CallerErr() != nil
	if callerHasGone || errors.Is(err, context.DeadlineExceeded) {
		s.failed.add(failedStatement{site: gormconn.Line(callers), err: err})
	}
}

// noteExpiredStatement records a GORM write of a handler that has failed, and whose context has ended.
func noteExpiredStatement(db *gorm.DB, operation string) {
	ctx := db.Statement.Context
	if db.Error == nil || Idle() || db.DryRun || ctx == nil || ctx.Err() == nil {
		return
	}
	beginsTransaction := sqltext.SyntaxOf(db.Name()).IsSavepoint(db.Statement.SQL.String())
	if reads(db, operation) && !beginsTransaction {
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

// forgetExpiredWrites is called after a statement has succeeded. A write is the retry of those that expired at a line
// on its stack: its own, or that of the transaction around it.
func (s *Scope) forgetExpiredWrites(query string) {
	hasSite := func(failed failedStatement) bool { return failed.site != "" }
	if s.SeveralEvents || s.failed.find(hasSite) == nil {
		return
	}
	if syntax := s.Server.Syntax(); syntax.IsRead(query) || syntax.IsSavepoint(query) {
		return
	}
	lines := slices.Collect(gormconn.Lines(gormconn.Callers()))
	s.failed.remove(func(failed failedStatement) bool { return slices.Contains(lines, failed.site) })
}
