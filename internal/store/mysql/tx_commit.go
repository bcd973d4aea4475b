package mysql

import (
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Commit implements store.Tx.
func (t *tx) Commit(key store.Key, response store.Response) error {
	complete := func() error { return t.complete(key.Source, response) }
	if err := t.withSizeLimit(key, response, complete); err != nil {
		return err
	}
	if err := t.ctx.Err(); err != nil {
		return fmt.Errorf("idempotency: before the commit: %w", err)
	}
	defer t.cancel()
	conn := t.conn
	t.conn = nil
	if t.isJoined() {
		return wrapError("release the savepoint", gormconn.Commit(conn))
	}
	return commitError(gormconn.Commit(conn))
}

// complete stores the response, and makes sure that the transaction still has its keys.
func (t *tx) complete(source string, response store.Response) error {
	keys := t.store.keys
	responded := response.Status != 0
	switch {
	case t.shortcuts != nil && responded:
		return t.respond(source, response)
	case t.shortcuts != nil && t.setSavepoint: // The handler's history does not include the claim.
		return keys.Verify(t.ctx, t.parameterExecutor(), source, t.claims, nil)
	case t.shortcuts != nil:
		return keys.Verify(t.ctx, t.parameterExecutor(), source, t.claims, t.params.History)
	case responded:
		return keys.Complete(t.ctx, t.parameterExecutor(), source, t.claims, response)
	default:
		return keys.Complete(t.ctx, t.executor(), source, t.claims, response)
	}
}

// respond stores the response with the pool's prepared statement. That is bound to the database in which it was
// prepared, so after USE it finds no key. It may also be unavailable. A new statement then decides.
func (t *tx) respond(source string, response store.Response) error {
	prepared := t.parameterExecutor()
	prepared.Conn = t.shortcuts.On(prepared.Conn)
	prepared.Expected = isStaleStatement
	err := t.store.keys.Respond(t.ctx, prepared, source, t.claims[0], response)
	if errors.Is(err, sqlbase.ErrKeyGone) || isStaleStatement(err) {
		return t.store.keys.Respond(t.ctx, t.parameterExecutor(), source, t.claims[0], response)
	}
	return err
}

// isStaleStatement reports whether a prepared statement failed where a new one may succeed.
func isStaleStatement(err error) bool {
	const (
		erUnknownDatabase  errorNumber = 1049
		erUnknownStatement errorNumber = 1243
		erNeedReprepare    errorNumber = 1615
	)
	return isMissingObject(err) || hasNumber(recognize(err), erUnknownDatabase, erUnknownStatement, erNeedReprepare)
}

// Rollback implements store.Tx.
func (t *tx) Rollback() error {
	defer t.cancel()
	if t.conn != nil && t.isJoined() {
		return gormconn.Rollback(t.conn)
	}
	t.rollBackStandalone()
	return nil
}

// rollBackStandalone ends the transaction of a standalone call if it is open, so that open can begin another.
func (t *tx) rollBackStandalone() {
	if t.conn == nil {
		return
	}
	_ = gormconn.Rollback(t.conn) // If this fails, the transaction has already ended, or ends with its connection.
	t.conn = nil
}
