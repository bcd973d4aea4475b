package sharedtx

import (
	"context"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// reasonSavepointFailed is a reason for markRollbackOnly.
const reasonSavepointFailed = "a savepoint statement failed; the connection may be lost, closed at the end of a statement's context, " +
	"or busy with Rows that are still open"

// Savepoint returns the statement that creates one of the library's savepoints. They are numbered from 1: with a common
// name, overlapping savepoints would roll each other back.
func Savepoint(number int) string { return "SAVEPOINT " + savepointName(number) }

// ReleaseSavepoint returns the statement that removes a savepoint and keeps the work done after it.
func ReleaseSavepoint(number int) string { return "RELEASE SAVEPOINT " + savepointName(number) }

// RollbackToSavepoint returns the statement that rolls back the work done after a savepoint.
func RollbackToSavepoint(number int) string { return "ROLLBACK TO SAVEPOINT " + savepointName(number) }

func savepointName(number int) string { return "idempotency_" + strconv.Itoa(number) }

// The methods below require the connection lock. The savepoint at index i of the stack has the number i+1.

// setSavepoint creates a savepoint. It first releases the unowned savepoints at the top of the stack, so that they do
// not accumulate.
func (t *Transaction) setSavepoint(ctx context.Context, owner *Subtx) error {
	depth := t.savepoints.neededDepth()
	statement := Savepoint(depth + 1)
	if depth < len(t.savepoints.stack) && !t.replacesTop(depth) {
		if t.Traits.AcceptsStatementLists {
			statement = ReleaseSavepoint(depth+1) + "; " + statement
		} else if err := t.releaseUnowned(ctx); err != nil {
			return err
		}
	}
	if guard := t.commitGuard(); guard != nil && len(t.savepoints.stack) == 0 {
		statement = guard.Begin + "; " + statement
	}
	if err := t.execControl(ctx, owner, statement); err != nil {
		return err
	}
	t.savepoints.recordRelease(depth)
	t.savepoints.stack = append(t.savepoints.stack, savepoint{})
	if owner != nil {
		t.savepoints.setOwner(depth, owner)
	}
	return nil
}

// replacesTop reports whether a new savepoint at index makes a release of the unowned ones unnecessary. In an exposed
// transaction, the release also detects that other code has ended it.
func (t *Transaction) replacesTop(index int) bool {
	isTop := index == len(t.savepoints.stack)-1
	return isTop && t.Traits.ReplacesSavepoints && !t.isExposed()
}

// releaseUnowned releases the unowned savepoints at the top of the stack.
func (t *Transaction) releaseUnowned(ctx context.Context) error {
	depth := t.savepoints.neededDepth()
	if depth == len(t.savepoints.stack) {
		return nil
	}
	statement := ReleaseSavepoint(depth + 1)
	if guard := t.commitGuard(); guard != nil && depth == 0 {
		statement += "; " + guard.End
	}
	if err := t.execControl(ctx, nil, statement); err != nil {
		return err
	}
	t.savepoints.recordRelease(depth)
	return nil
}

// rollbackTo rolls back to the savepoint at index, which remains on the stack.
func (t *Transaction) rollbackTo(index int) {
	if err := t.execControl(context.Background(), nil, RollbackToSavepoint(index+1)); err != nil {
		return // execControl has marked the transaction rollback-only.
	}
	// Direct statements do not take the connection lock, so one may have written after the savepoint.
	if t.direct.running.Load() > 0 || t.direct.wrote.Load() {
		t.markRollbackOnly(reasonForeignWritesLost, nil)
	}
	t.savepoints.recordRollback(index)
}

// execControl sends a savepoint statement for sub, which is nil if no subtransaction has asked for it. It ignores the
// cancellation of ctx, because cancelled work must still be rolled back. A failure normally marks the transaction
// rollback-only: work that is assumed to be done did not run, or work cannot be rolled back.
//
// GORM's savepoint methods are not an alternative, because its PostgreSQL driver discards their errors.
func (t *Transaction) execControl(ctx context.Context, sub *Subtx, statement string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), internalTimeout)
	defer cancel()
	_, err := t.Conn.ExecContext(ctx, statement)

	// As after the root's other errors, the server then prevents the commit, until a rollback to a caller's savepoint.
	abortedOnServer := t.Traits.ErrorAbortsTx && t.Dialect.IsFromServer(err)
	if abortedOnServer && sub != nil && sub.isUnprotectedRoot() {
		return err
	}
	if err != nil {
		err = store.MarkIfConnectionLost(err)
		t.failControl(err)
	}
	return err
}

// failControl marks the transaction rollback-only after one of the package's own statements has failed.
func (t *Transaction) failControl(err error) {
	isTemporary := t.Dialect.IsTransient(err) || t.Dialect.IsInterrupted(err)
	lostSavepoint := t.Dialect.IsFromServer(err) && !isTemporary
	switch {
	case t.Dialect.IsTxAborted(err):
		t.markRollbackOnly(reasonAbortedEarlier, err)
	case lostSavepoint && t.isExposed():
		t.markRollbackOnly(reasonEndedMidway, err)
	default:
		t.markRollbackOnly(reasonSavepointFailed, err)
	}
}
