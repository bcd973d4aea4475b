// Package sharedtx makes a pool of a transaction: a driver for database/sql whose connections all are that one
// transaction. BEGIN is a savepoint there, and a statement that fails undoes only itself.
//
//   - A Transaction (transaction.go) sends one statement after the other, and undoes those that fail.
//   - A Part (part.go) is what is kept or undone as one. savepoints.go keeps account of who has written since which
//     savepoint.
//   - driver.go, rows.go and copy.go are what database/sql sees.
//   - turns.go lets transactions of several goroutines wait for each other, and goroutine.go knows what a goroutine was
//     started in. orphans.go remembers the goroutines of parts that were rolled back.
//   - supervisor.go reports each statement to its handler, and after_end.go detects the end of a caller's transaction.
//   - direct.go is for whoever has begun the transaction, and uses it without this package.
package sharedtx

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// internalTimeout bounds the way back to a savepoint, on a connection that may have stopped answering.
const internalTimeout = 10 * time.Second

// Transaction is a transaction that several users share. It is ready once Conn and Server are set.
type Transaction struct {
	Conn      gorm.ConnPool // the transaction underneath GORM's statement cache
	Dialect   store.Dialect
	Isolation sql.IsolationLevel // where it is known: MySQL tells that of the session alone
	Pipelined bool               // Conn heeds the marks of the package pipelined

	shared        atomic.Bool           // others than the handle that has begun the transaction use it
	rollbackCause atomic.Pointer[error] // why the transaction must not be committed
	pendingCopies atomic.Int32          // whose rows are not sent yet
	direct        directStatements

	mu       sync.Mutex    // guards what parts keep beside statements
	connLock chan struct{} // made with shared. It has room for one value: whoever has put it there may use Conn, and what follows

	root       Subtx // of whoever has begun the transaction
	savepoints savepoints
	open       []*Subtx // the transactions inside that have not ended
	writers    []writer
	waiters    []*waiter
	streaming  *rows // what is still being read from Conn
	ended      bool  // the handler has returned
}

// Root is the part of whoever has begun the transaction: all of it. It is asked for once before others know of the
// transaction.
func (t *Transaction) Root() *Subtx {
	if t.root.t == nil {
		t.root.t = t
	}
	return &t.root
}

// RollbackCause is why the transaction must not be committed, or nil: something did not run, or was undone, and somebody may
// take it for done.
func (t *Transaction) RollbackCause() error {
	if lost := t.rollbackCause.Load(); lost != nil {
		return *lost
	}
	return nil
}

// StopCause is why nothing more may be sent, or nil: the connection may be in no transaction any more.
func (t *Transaction) StopCause() error {
	if lost := t.RollbackCause(); lost != nil && !t.Dialect.ErrorAbortsTx() {
		return lost
	}
	return nil
}

func (t *Transaction) markRollbackOnly(reason string, cause error) {
	err := errors.New("idempotency: the transaction cannot be committed: " + reason)
	if cause != nil {
		err = fmt.Errorf("%w: %w", err, cause)
	}
	t.rollbackCause.CompareAndSwap(nil, &err)
}

// errEnded is met by a goroutine that has kept a handle of the handler's transaction.
var errEnded = errors.New("idempotency: the handler, whose transaction this statement belongs to, has returned; " +
	"give a goroutine that outlives it the context of idempotency.WithoutScope")

// lock waits for the connection.
func (t *Transaction) lock(ctx context.Context) error {
	select {
	case t.connLock <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	if t.ended {
		t.unlock()
		return errEnded
	}
	t.awaitDirect(ctx)
	t.finishPending()
	if lost := t.StopCause(); lost != nil {
		t.writers = nil
		t.wakeNextWaiter()
		t.unlock()
		return lost
	}
	return nil
}

func (t *Transaction) unlock() { <-t.connLock }

// Busy reports whether a statement is under way.
func (t *Transaction) Busy() bool {
	return t.direct.running.Load() > 0 || t.shared.Load() && len(t.connLock) > 0
}

// finishPending finishes what others have left behind: rows that are still being read, and transactions whose context has
// ended, which database/sql rolls back a moment later.
func (t *Transaction) finishPending() {
	if t.streaming != nil {
		reading := t.streaming
		t.streaming = nil
		if err := reading.bufferAll(); err != nil {
			t.rollbackStatement(reading.subtx, !reading.subtx.isUnprotectedRoot(), err)
		}
	}
	if t.direct.wrote.Swap(false) {
		t.savepoints.recordWrite(&t.root)
	}
	for i := 0; i < len(t.open); {
		if p := t.open[i]; p.ctx.Err() != nil {
			p.rollback() // which takes it out
		} else {
			i++
		}
	}
}

// run runs a statement of p. Should the server refuse the statement, everything is as it was before.
func (t *Transaction) run(ctx context.Context, p *Subtx, reads bool, statement func() error) error {
	if p.abortCause != nil {
		return abortedError{p.abortCause}
	}
	covered, err := t.ensureSavepoint(ctx, p, reads)
	if err != nil {
		return err
	}
	err = statement()
	if !reads && !t.Dialect.IsFromServer(err) { // also perhaps: the context may have ended while the answer was read
		if p.firstWriteCallers == nil && len(t.writers) > 0 { // which may be rolled back, and this with them
			p.firstWriteCallers = gormconn.Callers()
		}
		t.savepoints.recordWrite(p)
	}
	if err != nil {
		t.rollbackStatement(p, covered, err)
	}
	return err
}

// ensureSavepoint sees to a savepoint that a failed statement can go back to without undoing what anybody else has done.
func (t *Transaction) ensureSavepoint(ctx context.Context, p *Subtx, reads bool) (covered bool, err error) {
	if p.isUnprotectedRoot() || reads && !t.Dialect.ErrorAbortsTx() {
		return false, nil
	}
	if !t.Dialect.ErrorAbortsTx() {
		t.savepoints.writeCount = 0 // the bound is PostgreSQL's
	}
	covered, missing, owner := t.savepoints.need(p, reads)
	switch {
	case covered && !missing:
		return true, nil
	case !missing: // in the savepoint of a read, the write would take one more transaction number
		return false, t.releaseUnowned(ctx)
	}
	if !reads && t.Pipelined {
		ctx = pipehint.WithSavepoint(ctx)
	}
	return true, t.setSavepoint(ctx, owner, "")
}

// rollbackStatement brings the transaction back to where it was before a statement of p that failed.
func (t *Transaction) rollbackStatement(p *Subtx, covered bool, cause error) {
	if !t.Dialect.ErrorAbortsTx() {
		t.checkAfterStatementRollback(p, cause)
		return
	}
	refused := t.Dialect.IsFromServer(cause)
	if !refused {
		t.checkConnection(cause)
	}
	switch {
	case !refused && !p.isStatement:
		return // the transaction goes on, as any would
	case p.isUnprotectedRoot():
		return // the server refuses all that follows
	case t.Dialect.IsTxAborted(cause) && !p.isHandler: // another handler's event will be delivered again
		t.markRollbackOnly("an error of the handler's tx had aborted the transaction, so that the statement of another handle did not run", nil)
		return
	case !p.isStatement:
		p.abortCause = cause
	}
	if !covered {
		t.markRollbackOnly(reasonTooManySavepoints, cause)
		return
	}
	if last := t.savepoints.top(); last.owner == p && len(last.writtenBy) == 0 {
		t.savepoints.writeCount-- // the server forgets a subtransaction that was rolled back
	}
	t.rollbackTo(len(t.savepoints.stack) - 1)
}

// checkAfterStatementRollback is undo where a statement that fails undoes itself. It may be there all the same: its context may have
// ended behind it.
func (t *Transaction) checkAfterStatementRollback(p *Subtx, cause error) {
	switch {
	case t.endedOnServer():
		t.markRollbackOnly("an error has ended it, and undone everything", cause)
	case p.isStatement && t.savepoints.top().owner == p:
		t.rollbackTo(len(t.savepoints.stack) - 1)
	}
}

// endedOnServer reports whether an error has ended the transaction.
func (t *Transaction) endedOnServer() bool {
	ctx, cancel := context.WithTimeout(context.Background(), internalTimeout)
	defer cancel()
	return t.Dialect.TxEnded(ctx, t.Conn)
}

// checkConnection finds out whether the connection has survived an error that is not the server's: pgx closes it when the context
// of a statement ends.
func (t *Transaction) checkConnection(cause error) {
	ctx, cancel := context.WithTimeout(context.Background(), internalTimeout)
	defer cancel()
	if _, err := t.Conn.ExecContext(ctx, "SELECT 1"); err != nil && !t.Dialect.IsFromServer(err) {
		t.markRollbackOnly("the connection was lost during a statement; if that had its own deadline or an errgroup's context, "+
			"use the handler's context instead", cause)
	}
}

// setSavepoint sets one. Those on top that nobody goes back to any more are released on the way, so that they don't
// pile up.
func (t *Transaction) setSavepoint(ctx context.Context, owner *Subtx, label string) error {
	kept := t.savepoints.neededDepth()
	statement := Savepoint(kept + 1)
	if kept < len(t.savepoints.stack) && t.Dialect.ErrorAbortsTx() {
		statement = ReleaseSavepoint(kept+1) + "; " + statement
	} else if err := t.releaseUnowned(ctx); err != nil { // not every driver sends two statements at once
		return err
	}
	if err := t.execControl(ctx, statement); err != nil {
		return err
	}
	t.savepoints.recordRelease(kept)
	t.savepoints.stack = append(t.savepoints.stack, savepoint{label: label, owner: owner})
	return nil
}

// releaseUnowned releases them alone.
func (t *Transaction) releaseUnowned(ctx context.Context) error {
	kept := t.savepoints.neededDepth()
	if kept == len(t.savepoints.stack) {
		return nil
	}
	err := t.execControl(ctx, ReleaseSavepoint(kept+1))
	if err == nil {
		t.savepoints.recordRelease(kept)
	}
	return err
}

// rollbackTo undoes everything since a savepoint, which stays.
func (t *Transaction) rollbackTo(index int) {
	if t.execControl(context.Background(), RollbackToSavepoint(index+1)) != nil {
		return
	}
	if t.direct.running.Load() > 0 || t.direct.wrote.Load() {
		t.markRollbackOnly(reasonForeignWritesLost, nil)
	}
	t.savepoints.recordRollback(index)
}

// execControl sends a statement about savepoints, also if the context of the work has ended: the work may have to be
// undone. If the statement fails, something that others take for done did not run, or cannot be undone.
func (t *Transaction) execControl(ctx context.Context, statement string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), internalTimeout)
	defer cancel()
	_, err := t.Conn.ExecContext(ctx, statement)
	if err != nil {
		t.markRollbackOnly("a savepoint could not be set or left; if the connection is busy, the handler has left rows open", err)
	}
	return err
}

// markForeignWritesLost names the first write of others behind some savepoints.
func (t *Transaction) markForeignWritesLost(points []savepoint, own func(*Subtx) bool) {
	for _, point := range points {
		for _, by := range point.writtenBy {
			if line := gormconn.Line(by.firstWriteCallers); !own(by) && line != "" {
				t.markRollbackOnly(reasonForeignWritesLost+", at "+line+"; use the context of idempotency.WithoutScope for a log of failures", nil)
				return
			}
		}
	}
	t.markRollbackOnly(reasonForeignWritesLost, nil)
}

const (
	reasonTooManySavepoints = "behind 60 writes by other handles than the handler's tx, a write that fails cannot be undone alone: use tx for large batches"
	reasonForeignWritesLost = "a rollback inside the handler has undone what others had written meanwhile"
)

// abortedError is the error of what comes after a failed statement, until that is rolled back.
type abortedError struct{ cause error }

func (e abortedError) Error() string {
	return fmt.Sprintf("idempotency: an earlier error has aborted this transaction, which can only be rolled back: %v", e.cause)
}

func (e abortedError) Unwrap() error { return e.cause }

// SQLState is PostgreSQL's for that.
func (abortedError) SQLState() string { return "25P02" }
