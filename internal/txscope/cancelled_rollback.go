package txscope

import (
	"context"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// A store's transaction on the handler's tx is a savepoint, which GORM rolls back with that transaction's context. If the handler
// has cancelled the context, database/sql does not send the rollback, and the writes up to then would commit with the event.
//
// After a deadline, or when the caller has left, the failed rollback fails the whole delivery instead: see expired.go.

// rollbackContext replaces a cancelled context for one statement.
type rollbackContext struct {
	context.Context

	original context.Context
}

// ignoreCancelOfRollback lets a rollback to a savepoint run although its handler has cancelled the statement's context.
func ignoreCancelOfRollback(db *gorm.DB, op operation) {
	ctx := db.Statement.Context
	if op != opRaw || ctx == nil || !errors.Is(ctx.Err(), context.Canceled) {
		return
	}
	verb, _, _ := sqltext.SyntaxOf(db.Name()).ParseSavepoint(db.Statement.SQL.String())
	if verb != sqltext.VerbRollback {
		return
	}
	s := ownerOfStatement(db)
	cancelledByHandler := s != nil && s.Err() == nil && !s.CallerEnded()
	if cancelledByHandler {
		db.Statement.Context = rollbackContext{Context: context.WithoutCancel(ctx), original: ctx}
	}
}

// restoreCancelledContext reverses ignoreCancelOfRollback, because the statement may be that of a chain.
func restoreCancelledContext(db *gorm.DB) {
	if replacement, ok := db.Statement.Context.(rollbackContext); ok {
		db.Statement.Context = replacement.original
	}
}
