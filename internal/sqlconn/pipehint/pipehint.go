// Package pipehint lets the library ask a driver to send two statements in one round trip.
//
// The library attaches a hint to the context of a database/sql call, which passes it on to the driver. Drivers that do
// not support hints ignore them. Each hint has a With function for the library, and a Follows function with which the
// driver consumes it.
//
// The package may import only the standard library.
package pipehint

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"sync/atomic"
)

// pools is the set of each open *sql.DB whose connections support hints. A pool's driver cannot carry that mark, because
// applications assert its type.
var pools sync.Map

// Register records that the connections of pool support hints. Call the result when the pool is closed.
func Register(pool *sql.DB) (unregister func()) {
	pools.Store(pool, nil)
	return func() { pools.Delete(pool) }
}

// Supports reports whether pool is registered. The library checks that first, because a hint costs an allocation.
func Supports(pool *sql.DB) bool {
	_, ok := pools.Load(pool)
	return ok
}

// ErrLastStatement is wrapped by the error of a Commit that the server did not execute: either it rejected the statement
// that was deferred until the commit, or it received neither.
var ErrLastStatement = errors.New("the transaction's last statement failed")

type hintKind int

const (
	claimHint hintKind = iota
	commitHint
	rollbackHint
)

// hintContext carries a hint for one call. The hint can be consumed only once, because loggers and tracers also receive
// the context, and it does not apply to their statements.
type hintContext struct {
	context.Context

	kind     hintKind
	consumed atomic.Bool
}

type hintKey struct{}

// Value implements context.Context.
func (h *hintContext) Value(key any) any {
	if key == (hintKey{}) {
		return h
	}
	return h.Context.Value(key)
}

func withHint(ctx context.Context, kind hintKind) context.Context {
	return &hintContext{Context: ctx, kind: kind}
}

// consume reports whether ctx has an unused hint of that kind, and marks it as used.
func consume(ctx context.Context, kind hintKind) bool {
	hint, ok := ctx.Value(hintKey{}).(*hintContext)
	if !ok || hint.kind != kind {
		return false
	}
	return hint.consumed.CompareAndSwap(false, true)
}

// WithClaim is the hint for a BeginTx that is immediately followed by one of the library's statements. The driver may
// defer BEGIN until then.
func WithClaim(ctx context.Context) context.Context { return withHint(ctx, claimHint) }

// ClaimFollows consumes the hint of WithClaim, and reports whether there was one.
func ClaimFollows(ctx context.Context) bool { return consume(ctx, claimHint) }

// WithCommit is the hint for an ExecContext that is immediately followed by Commit. The driver may defer the statement
// until then. It reports one affected row without asking the server, so a statement whose count matters must fail
// unless it changes exactly one row. It is harmless if a wrapping driver drops the hint.
func WithCommit(ctx context.Context) context.Context { return withHint(ctx, commitHint) }

// CommitFollows consumes the hint of WithCommit, and reports whether there was one.
func CommitFollows(ctx context.Context) bool { return consume(ctx, commitHint) }

// WithRollback is the hint for a QueryContext that is immediately followed by Rollback. The driver may send ROLLBACK
// together with the query.
func WithRollback(ctx context.Context) context.Context { return withHint(ctx, rollbackHint) }

// RollbackFollows consumes the hint of WithRollback, and reports whether there was one.
func RollbackFollows(ctx context.Context) bool { return consume(ctx, rollbackHint) }
