package txscope

import (
	"context"
	"database/sql"
	"errors"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// A write that fails because its own context has ended is a transient failure too: a redelivery gets a new context.
// database/sql rejects such a write before it has SQL or reaches the transaction, so its call site identifies it.
//
// A read that exceeds its own deadline counts like one that the server has timed out. The handler may commit without its
// result, but must not conclude that the event is not worth a retry.

// WriteExpired implements sharedtx.Supervisor. A cancellation counts only if the caller's context has ended too.
// Otherwise the handler cancelled the write itself, and would do so in every delivery.
func (s *Scope) WriteExpired(err error, callers []uintptr) {
	if s.CallerEnded() || errors.Is(err, context.DeadlineExceeded) {
		s.findings.failed.add(failedStatement{site: gormconn.CallLine(callers), err: err})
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
		s.WriteExpired(ctx.Err(), gormconn.Callers())
		s.recordFailedWrite(sharedtx.Statement{Query: db.Statement.SQL.String()}, ctx.Err())
	case exceededDeadline(ctx):
		s.recordTimedOutRead(sharedtx.Statement{Query: db.Statement.SQL.String(), Args: db.Statement.Vars})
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

// DeadlineExceeded implements sharedtx.Supervisor.
func (s *Scope) DeadlineExceeded() { s.recordTimedOutRead(sharedtx.Statement{}) }

// recordTimedOutRead records a read that exceeded its deadline, with this handler and the enclosing ones. Without its SQL, no
// later statement counts as its retry.
func (s *Scope) recordTimedOutRead(statement sharedtx.Statement) {
	for scope := s; scope != nil; scope = scope.Outer() {
		scope.findings.failed.add(failedStatement{
			query:    statement.Query,
			identity: identityOf(statement.Query, statement.Args, scope.started),
			err:      context.DeadlineExceeded,

			interruptedRead: true,
		})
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

// recordBegin is called after the handler has begun a transaction. If an earlier one expired at the same line, this may
// be its retry. tx is nil for a savepoint on the handler's own handle.
func (s *Scope) recordBegin(tx *sql.Tx) {
	if !s.hasExpiredWrites() {
		return
	}
	site := gormconn.CallLine(gormconn.Callers())
	subtx := sharedtx.SubtxOf(tx)
	s.findings.failed.update(func(failed *failedStatement) {
		if failed.site == site {
			failed.restarted = true
			failed.retryTx = subtx
		}
	})
}

// forgetExpiredWrites is called after a statement has succeeded. If the statement is a write, it counts as the retry of
// the following failures, which then no longer prevent the commit:
//
//   - a write that expired at the same line of the application's code;
//   - an expired transaction, if the handler has since begun another at the same line, and the write runs inside the
//     new one.
func (s *Scope) forgetExpiredWrites(statement sharedtx.Statement) {
	if !s.hasExpiredWrites() {
		return
	}
	syntax := s.Store.Syntax()
	if syntax.IsSavepoint(statement.Query) {
		s.recordBegin(nil)
		return
	}
	if syntax.IsRead(statement.Query) {
		return
	}
	lines := gormconn.CallLines(gormconn.Callers())
	s.findings.failed.remove(func(failed failedStatement) bool {
		depth := slices.Index(lines, failed.site)
		atSameLine := depth == 0
		inRetriedFunction := failed.restarted && depth > 0
		inRetriedTx := failed.retryTx != nil && statement.Subtx.Within(failed.retryTx)
		return atSameLine || inRetriedFunction || inRetriedTx
	})
}

// hasExpiredWrites reports whether there are expired writes that a retry could replace.
func (s *Scope) hasExpiredWrites() bool {
	hasSite := func(failed failedStatement) bool { return failed.site != "" }
	return !s.MultipleEvents && s.findings.failed.find(hasSite) != nil
}
