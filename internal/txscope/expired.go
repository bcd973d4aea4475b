package txscope

import (
	"context"
	"database/sql"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// A write that fails because its own context has ended is a transient failure too: a redelivery gets a new context.
// database/sql rejects such a write before it reaches the transaction, so GORM's callbacks must report it.
//
// A read that exceeds its own deadline counts like one that the server has timed out. The handler may commit without its
// result, but must not conclude that the event is not worth a retry.

// WriteExpired implements sharedtx.Supervisor. A cancellation counts only if the caller's context has ended too.
// Otherwise the handler cancelled the write itself, and would do so in every delivery.
func (s *Scope) WriteExpired(err error) {
	if s.CallerEnded() || errors.Is(err, context.DeadlineExceeded) {
		s.findings.failed.add(failedStatement{err: err})
	}
}

// CallerEnded reports whether the caller's context has ended, for this handler or one that encloses it.
func (s *Scope) CallerEnded() bool {
	for scope := s; scope != nil; scope = scope.Outer() {
		if scope.CallerErr != nil && scope.CallerErr() != nil {
			return true
		}
	}
	return false
}

// recordExpiredStatement records a handler's GORM statement if it failed and its context has ended. A read prevents the
// commit only if the caller has left, because the response would then be built on a missing result, and be stored for the retry.
func recordExpiredStatement(db *gorm.DB, op operation) {
	mayHaveFailed := db.Error != nil || op == opRow // Row keeps its error for Scan.
	if !mayHaveFailed || Idle() || db.DryRun {
		return
	}
	ctx := db.Statement.Context
	if ctx == nil || ctx.Err() == nil {
		return
	}
	s := ownerOfStatement(db)
	if s == nil {
		return
	}
	beginsTransaction := sqltext.SyntaxOf(db.Name()).IsSavepoint(db.Statement.SQL.String())
	cancelledByCaller := s.CallerEnded() && errors.Is(db.Error, context.Canceled)
	preventsCommit := !isRead(db, op) || beginsTransaction || cancelledByCaller
	switch {
	case db.Error != nil && preventsCommit:
		s.WriteExpired(ctx.Err())
		s.recordFailedWrite(sharedtx.Statement{Query: db.Statement.SQL.String()}, ctx.Err())
	case exceededDeadline(ctx):
		s.DeadlineExceeded()
	}
}

// RecordFailedCall must be called if a call of the library on db has failed. If it comes from a handler, and has exceeded its
// deadline, it counts like a read that has.
func RecordFailedCall(db *gorm.DB) {
	recordWatchedCall(db.Statement.Context)
	if Idle() || !exceededDeadline(db.Statement.Context) {
		return
	}
	if s := ownerOfStatement(db); s != nil {
		s.DeadlineExceeded()
	}
}

// DeadlineExceeded implements sharedtx.Supervisor. It records a timed-out read with this handler and the enclosing ones.
func (s *Scope) DeadlineExceeded() {
	for scope := s; scope != nil; scope = scope.Outer() {
		scope.findings.failed.add(failedStatement{err: context.DeadlineExceeded, interruptedRead: true})
	}
}

// exceededDeadline reports whether ctx, which may be nil, has ended at its deadline.
func exceededDeadline(ctx context.Context) bool {
	return ctx != nil && errors.Is(ctx.Err(), context.DeadlineExceeded)
}

// ownerOfStatement returns the handler in whose transaction db's statements run, or nil.
func ownerOfStatement(db *gorm.DB) *Scope {
	subtx, _ := findSubtx(db)
	if subtx == nil {
		return nil
	}
	return OwnerOf(innermost(db.Statement.Context, subtx))
}

// recordUnsentStatement tells a shared transaction about a statement that database/sql has rejected because its context
// or its nested transaction had ended. That statement may have been the handler's cleanup of its connection, such as
// pg_advisory_unlock. If the handler has changed the session, the connection must then not return to its pool.
func recordUnsentStatement(db *gorm.DB) {
	if db.Error == nil || Idle() || db.DryRun {
		return
	}
	contextEnded := db.Statement.Context != nil && db.Statement.Context.Err() != nil
	if !contextEnded && !errors.Is(db.Error, sql.ErrTxDone) {
		return
	}
	if subtx, _ := findSubtx(db); subtx != nil {
		subtx.Transaction().RecordMissedStatement()
	}
}
