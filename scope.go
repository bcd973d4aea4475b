package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// WithoutScope returns a context for what must not be a part of the handler's transaction: a log of failures that
// survives the handler's rollback, or a goroutine that outlives the handler. Values, deadline and cancellation stay
// those of ctx. A handle that is in a transaction stays in that.
func WithoutScope(ctx context.Context) context.Context {
	return txscope.Detach(ctx)
}

// Tx returns the transaction that tx's statements run in, for job queues and other libraries that want a *sql.Tx.
// Inside a handler tx may be any handle on the handler's database, as in [AfterCommit]; outside, one that is in a
// transaction. The library has to know of statements that others send in the handler's transaction: take the *sql.Tx
// from here, and not from tx.Statement.ConnPool.
//
// The transaction ends with the handler, or with whoever has begun it: do not commit it or roll it back.
//
// Errors: [ErrNoScope] for a handle that is in no transaction, or whose handler has failed; [ErrUnsupported] where the
// transaction is no *sql.Tx.
func Tx(tx *gorm.DB) (*sql.Tx, error) {
	_, subtx, err := enclosingCall(tx)
	if err == nil {
		return subtx.Tx()
	}
	if errors.Is(err, errHandlerFailed) {
		return nil, err
	}
	if !isOpened(tx) {
		return nil, errNotOpened()
	}
	conn := gormconn.ConnOf(tx)
	if found, ok := conn.(*sql.Tx); ok {
		return found, nil
	}
	if gormconn.InTransaction(conn) {
		return nil, store.Unsupported(fmt.Sprintf("a transaction of type %T", conn))
	}
	return nil, ErrNoScope
}

var errHandlerFailed = fmt.Errorf("%w: the handler has failed and was rolled back; wait for its goroutines before it returns", ErrNoScope)

// enclosingCall finds the call whose handler a handle belongs to, and the part of the handler's work that the handle's
// statements are.
func enclosingCall(tx *gorm.DB) (*call, *sharedtx.Subtx, error) {
	if _, err := pluginOf(tx); err != nil {
		return nil, nil, err
	}
	subtx, _ := txscope.Find(tx)
	if err := txscope.RejectLate(tx, subtx, errHandlerFailed); err != nil {
		return nil, nil, err
	}
	scope := txscope.OwnerOf(subtx)
	if scope == nil || scope.Subtx.Ended() {
		return nil, nil, ErrNoScope
	}
	return scope.Owner.(*call), subtx, nil
}
