// Package pipehint is how the protocol and a driver agree to send two statements in one round trip. The protocol marks
// the context of a call to database/sql, which hands it to the driver; a driver that knows nothing of marks ignores
// them.
package pipehint

import (
	"context"
	"database/sql/driver"
	"errors"
	"sync/atomic"
)

// Driver is a driver whose connections heed the marks. The protocol asks before it marks anything, since a mark costs
// an allocation.
type Driver interface {
	driver.Driver

	// Uniform reports whether all callers see the same tables. An application's own connector may choose a schema by
	// the caller's context.
	Uniform() bool
}

// ErrLastStatement is wrapped by the error of a Commit that the server has not executed: it refused the statement that waited
// for it, or got neither.
var ErrLastStatement = errors.New("the transaction's last statement failed")

// mark is a context for one call. The driver takes the mark away: loggers and tracers are given the context too, and
// what they do with it is not what was marked.
type mark struct {
	context.Context

	of    kind
	taken atomic.Bool
}

type kind int

const (
	claim kind = iota
	last
	rollback
	savepoint
)

type markKey struct{}

// Value implements context.Context.
func (m *mark) Value(key any) any {
	if key == (markKey{}) {
		return m
	}
	return m.Context.Value(key)
}

func take(ctx context.Context, of kind) bool {
	m, marked := ctx.Value(markKey{}).(*mark)
	return marked && m.of == of && m.taken.CompareAndSwap(false, true)
}

// WithClaim marks a BeginTx: a statement follows at once, and BEGIN may wait for it.
func WithClaim(ctx context.Context) context.Context { return &mark{Context: ctx, of: claim} }

// ClaimFollows takes the mark of a BeginTx, and reports whether there was one.
func ClaimFollows(ctx context.Context) bool { return take(ctx, claim) }

// WithCommit marks a transaction's last ExecContext: Commit follows at once, and the statement may wait for it. It must
// fail unless it changes one row: the driver says that it did, without having asked. A driver in between may lose the
// mark, and no harm is done.
func WithCommit(ctx context.Context) context.Context { return &mark{Context: ctx, of: last} }

// CommitFollows takes the mark of an ExecContext, and reports whether there was one.
func CommitFollows(ctx context.Context) bool { return take(ctx, last) }

// WithRollback marks a transaction's last QueryContext: Rollback follows at once, and ROLLBACK may travel with the
// statement.
func WithRollback(ctx context.Context) context.Context { return &mark{Context: ctx, of: rollback} }

// RollbackFollows takes the mark of a QueryContext, and reports whether there was one.
func RollbackFollows(ctx context.Context) bool { return take(ctx, rollback) }

// WithSavepoint marks an ExecContext of savepoint statements, which "; " divides: a statement that writes follows at
// once, and they may wait for it. Whatever comes next on the connection, they go before it.
func WithSavepoint(ctx context.Context) context.Context { return &mark{Context: ctx, of: savepoint} }

// WriteFollows takes the mark of an ExecContext, and reports whether there was one.
func WriteFollows(ctx context.Context) bool { return take(ctx, savepoint) }
