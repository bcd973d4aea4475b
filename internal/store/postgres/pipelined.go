package postgres

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// pipelinedTx is a standaloneTx on a connection of package pipeline. BEGIN is sent with the claim, and COMMIT with the
// response or the deletion of a message. ROLLBACK is sent with the lookup, because a duplicate has nothing more to do in the
// transaction.
type pipelinedTx struct{ standaloneTx }

// Begin implements store.Beginner.
func (t *pipelinedTx) Begin(ctx context.Context, waitUntil time.Time) (store.Tx, error) {
	t.waitUntil = waitUntil
	t.setContext(ctx)
	if err := t.begin(pipehint.WithClaim(t.ctx)); err != nil {
		return nil, retryIfUnsent(err)
	}
	return t, nil
}

// ensureBegun begins another transaction if a lookup has ended the previous one.
func (t *pipelinedTx) ensureBegun() error {
	if t.executor.Conn != nil {
		return nil
	}
	return t.begin(pipehint.WithClaim(t.ctx))
}

// Claim implements store.Tx.
func (t *pipelinedTx) Claim(key store.Key, digest []byte, earlierIDs ...string) (store.KeyState, error) {
	if err := t.ensureBegun(); err != nil { // Waiting for a connection is not a blocked claim.
		return store.KeyState{}, retryIfUnsent(err)
	}
	ctx, cancel := t.claimContext()
	defer cancel()
	state, err := claim(ctx, t, key, digest, earlierIDs)
	t.store.discardIfReadOnly(t.pool, t.executor.Conn, err)
	return state, claimError(ctx, err)
}

// Peek implements store.Tx.
func (t *pipelinedTx) Peek(key store.Key) (store.KeyState, error) { return peek(t, key) }

func (t *pipelinedTx) insert(ctx context.Context, key store.Key, digest []byte, earlierIDs []string) (claimedAt time.Time, inserted bool, err error) {
	if err := t.ensureBegun(); err != nil {
		return time.Time{}, false, retryIfUnsent(err)
	}
	claimedAt, inserted, err = t.baseTx.insert(ctx, key, digest, earlierIDs)
	return claimedAt, inserted, retryIfUnsent(err)
}

func (t *pipelinedTx) isFree(key store.Key) (bool, error) {
	if err := t.ensureBegun(); err != nil {
		return false, retryIfUnsent(err)
	}
	free, err := t.baseTx.isFree(key)
	return free, retryIfUnsent(err)
}

// Find implements store.Tx. It ends the transaction.
func (t *pipelinedTx) Find(key store.Key) (*store.Row, error) {
	row, err := t.find(pipehint.WithRollback(t.ctx), key)
	_ = t.committer().Rollback() // This only returns the connection to the pool.
	t.executor.Conn = nil
	return row, retryIfUnsent(err)
}

// Commit implements store.Tx.
func (t *pipelinedTx) Commit(key store.Key, response store.Response) error {
	mayHaveOtherRole := t.store.session.switchesRole.Load()
	switch {
	case mayHaveOtherRole:
	case response.Status != 0:
		if err := t.deleteMessage(); err != nil {
			return err
		}
		// The row count arrives too late to be checked, so this UPDATE fails unless it changes exactly one row.
		return t.commitAfter(t.statements.CompleteOne, t.bindResponse(response), responseError)
	case t.message != nil:
		messages := t.store.inbox()
		query, args := messages.completeStatement(*t.message)
		return t.commitAfter(query, args, messages.completionError)
	}
	return t.standaloneTx.Commit(key, response)
}

// commitAfter sends a statement and COMMIT in one round trip. explain wraps an error of the statement.
func (t *pipelinedTx) commitAfter(query string, args []any, explain func(error) error) error {
	began := time.Now()
	_, err := t.executor.Conn.ExecContext(pipehint.WithCommit(t.ctx), query, args...)
	if err == nil {
		if err := t.ctx.Err(); err != nil {
			return fmt.Errorf("idempotency: before the commit: %w", err)
		}
		err = t.sendCommit()
	}
	commitFailed := t.commitSent && !errors.Is(err, pipehint.ErrLastStatement)
	if statementSucceeded := err == nil || (commitFailed && CertainlyRolledBack(err)); statementSucceeded {
		t.executor.Trace(t.ctx, began, query, 1, nil)
		return t.store.CommitError(err)
	}

	t.executor.Trace(t.ctx, began, query, 0, t.store.session.watchError(err))
	if commitFailed {
		return t.store.CommitError(err)
	}
	return explain(err)
}

// responseError wraps an error of Statements.CompleteOne.
func responseError(err error) error {
	if isNotOneRow(err) {
		return errNotOneRow(errors.New("expected exactly 1 row to match the claimed key"))
	}
	return statementError(opStoreResponse, err)
}

// retryIfUnsent is retryOnConflict that also retries after a broken connection. BEGIN is delayed until the first
// statement, so database/sql cannot switch to another connection by itself.
func retryIfUnsent(err error) error {
	if errors.Is(err, driver.ErrBadConn) {
		return store.RetryTx(err)
	}
	return retryOnConflict(err)
}
