package txscope

import (
	"context"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
)

// A goroutine inherits the handler that started it, and a chain keeps the handler that last used it. Both links are guesses,
// because the goroutine or the chain may now serve another request.
//
// A write must not join on a guess: another request's write would vanish in the handler's rollback. It must not run alongside
// the handler either: the handler's own write would survive that rollback. So it waits for the handler to end, and then runs
// outside. If the handler is still running, it may be waiting for that write. The write is rejected, and the delivery fails.
//
// A read joins until the transaction has written. After that it could return uncommitted rows, so it is treated like a write.
// It joins because it may be part of a fan-out, which would wait forever for a second connection if handlers held them all. A
// worker's read therefore shares the handler's connection, and its timeout can end that connection.
//
// Each route into the handler's transaction waits with endsSoon. checkGuess, which the driver reaches, covers all of them.

// GuessWait is how long a statement that is only guessed to be a handler's waits for that handler to end. It must outlast a slow
// call to another service. The statement's deadline does not end the wait, because the delivery would then have to fail too.
// Only tests change it, before any handler runs.
var GuessWait = 10 * time.Second

// The reasons for rejecting a statement that may not be the handler's.
const (
	reasonGuess = "it lacks the handler's context, and may belong to another request, although the handler has started its goroutine " +
		"or used its chain; if it is the handler's work, pass it tx or the context tx.Statement.Context; " +
		"otherwise use a context from idempotency.WithoutScope, or start it in idempotency.OnCommit"
	reasonDetached = "it has a context from WithoutScope, but its connection is in the handler's transaction, as that of db.Connection is; " +
		"use gormDB instead of that connection"
)

// isGuess reports whether nothing proves that a call with ctx comes from a handler in the transaction of s. The proofs are that
// handler's context, its own goroutine, a Valuer of its statement, and the context of its caller's HTTP request.
func (s *Scope) isGuess(ctx context.Context) bool {
	sender, marked := markedScope(ctx)
	if !marked {
		sender = anyRunningScope()
	}
	if sender != nil && sender.Subtx.Transaction() == s.Subtx.Transaction() {
		return false
	}
	if !marked && s.Subtx.Transaction().InValuer() {
		return false
	}
	return marked || !slices.ContainsFunc(s.callerLineages(), lineage.Of(originalContext(ctx)).InRequestOf)
}

// checkGuess returns an error if only a guess links a statement on the handler's pool to it, unless that is an early read.
func (s *Scope) checkGuess(ctx context.Context, query string) error {
	switch {
	case !s.isGuess(ctx):
		return nil
	case isDetached(ctx):
		return s.Reject(string(opRaw), sqltext.WrittenTable(query), reasonDetached)
	case s.isPlainRead(query) && !s.Subtx.Transaction().MayHaveWritten():
		return nil
	default:
		return s.Reject(string(opRaw), sqltext.WrittenTable(query), reasonGuess)
	}
}

// routeGuess is runInHandlerTx for a statement that only a guess links to the handler.
func (r Router) routeGuess(db *gorm.DB, op operation, handler *Scope) {
	if isRead(db, op) && gormconn.IsRouted(db.Statement.ConnPool) {
		// resolvePool decides when it has the SQL. A cached statement would not get there.
		db.Statement.ConnPool = gormconn.WithoutCache(db.Statement.ConnPool)
		return
	}
	switch {
	case handler.endsSoon():
		r.route(db, op)
	case isRead(db, op):
		r.join(db, op, handler) // checkGuess decides.
	default:
		_ = db.AddError(handler.rejectStatement(db, op, reasonGuess))
	}
}

// RejectGuess must be called before the library itself uses the transaction that db leads to. If only a guess links db to a
// handler, RejectGuess waits for that handler to end, or returns an error.
func RejectGuess(db *gorm.DB) error {
	if Idle() || gormconn.InTransaction(gormconn.ConnOf(db)) {
		return nil
	}
	ctx := db.Statement.Context
	subtx, _ := Find(db)
	s := OwnerOf(subtx)
	if s == nil || s.Subtx.Ended() || !s.isGuess(ctx) {
		return nil
	}
	if s.endsSoon() {
		return RejectGuess(db) // There may be an enclosing handler.
	}
	return s.checkGuess(ctx, "")
}
