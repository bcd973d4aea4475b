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

// patience bounds the way back to a savepoint, on a connection that may have stopped answering.
const patience = 10 * time.Second

// Transaction is a transaction that several users share. It is ready once Conn and Server are set.
type Transaction struct {
	Conn      gorm.ConnPool // the transaction underneath GORM's statement cache
	Dialect   store.Dialect
	Isolation sql.IsolationLevel // where it is known: MySQL tells that of the session alone
	Pipelined bool               // Conn heeds the marks of the package pipelined

	shared atomic.Bool           // others than the handle that has begun the transaction use it
	lost   atomic.Pointer[error] // why the transaction must not be committed
	copies atomic.Int32          // whose rows are not sent yet
	direct direct

	mu   sync.Mutex    // guards what parts keep beside statements
	turn chan struct{} // made with shared. It has room for one value: whoever has put it there may use Conn, and what follows

	root       Subtx // of whoever has begun the transaction
	savepoints savepoints
	open       []*Subtx // the transactions inside that have not ended
	writers    []writer
	waiters    []*waiter
	reading    *rows // what is still being read from Conn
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
	if lost := t.lost.Load(); lost != nil {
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
	t.lost.CompareAndSwap(nil, &err)
}

// errEnded is met by a goroutine that has kept a handle of the handler's transaction.
var errEnded = errors.New("idempotency: the handler, whose transaction this statement belongs to, has returned; " +
	"give a goroutine that outlives it the context of idempotency.WithoutScope")

// take waits for the connection.
func (t *Transaction) take(ctx context.Context) error {
	select {
	case t.turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	if t.ended {
		t.give()
		return errEnded
	}
	t.finishDirect(ctx)
	t.settle()
	if lost := t.StopCause(); lost != nil {
		t.writers = nil
		t.wake()
		t.give()
		return lost
	}
	return nil
}

func (t *Transaction) give() { <-t.turn }

// Busy reports whether a statement is under way.
func (t *Transaction) Busy() bool {
	return t.direct.running.Load() > 0 || t.shared.Load() && len(t.turn) > 0
}

// settle finishes what others have left behind: rows that are still being read, and transactions whose context has
// ended, which database/sql rolls back a moment later.
func (t *Transaction) settle() {
	if t.reading != nil {
		reading := t.reading
		t.reading = nil
		if err := reading.keep(); err != nil {
			t.undo(reading.part, !reading.part.isWhole(), err)
		}
	}
	if t.direct.wrote.Swap(false) {
		t.savepoints.wrote(&t.root)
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
	if p.failed != nil {
		return aborted{p.failed}
	}
	covered, err := t.cover(ctx, p, reads)
	if err != nil {
		return err
	}
	err = statement()
	if !reads && !t.Dialect.IsFromServer(err) { // also perhaps: the context may have ended while the answer was read
		if p.wrote == nil && len(t.writers) > 0 { // which may be rolled back, and this with them
			p.wrote = gormconn.Callers()
		}
		t.savepoints.wrote(p)
	}
	if err != nil {
		t.undo(p, covered, err)
	}
	return err
}

// cover sees to a savepoint that a failed statement can go back to without undoing what anybody else has done.
func (t *Transaction) cover(ctx context.Context, p *Subtx, reads bool) (covered bool, err error) {
	if p.isWhole() || reads && !t.Dialect.ErrorAbortsTx() {
		return false, nil
	}
	if !t.Dialect.ErrorAbortsTx() {
		t.savepoints.count = 0 // the bound is PostgreSQL's
	}
	covered, missing, owner := t.savepoints.need(p, reads)
	switch {
	case covered && !missing:
		return true, nil
	case !missing: // in the savepoint of a read, the write would take one more transaction number
		return false, t.release(ctx)
	}
	if !reads && t.Pipelined {
		ctx = pipehint.WithSavepoint(ctx)
	}
	return true, t.setSavepoint(ctx, owner, "")
}

// undo brings the transaction back to where it was before a statement of p that failed.
func (t *Transaction) undo(p *Subtx, covered bool, cause error) {
	if !t.Dialect.ErrorAbortsTx() {
		t.undoAlone(p, cause)
		return
	}
	refused := t.Dialect.IsFromServer(cause)
	if !refused {
		t.check(cause)
	}
	switch {
	case !refused && !p.single:
		return // the transaction goes on, as any would
	case p.isWhole():
		return // the server refuses all that follows
	case t.Dialect.IsTxAborted(cause) && !p.handler: // another handler's event will be delivered again
		t.markRollbackOnly("an error of the handler's tx had aborted the transaction, so that the statement of another handle did not run", nil)
		return
	case !p.single:
		p.failed = cause
	}
	if !covered {
		t.markRollbackOnly(tooMany, cause)
		return
	}
	if last := t.savepoints.last(); last.owner == p && len(last.wrote) == 0 {
		t.savepoints.count-- // the server forgets a subtransaction that was rolled back
	}
	t.goBack(len(t.savepoints.set) - 1)
}

// undoAlone is undo where a statement that fails undoes itself. It may be there all the same: its context may have
// ended behind it.
func (t *Transaction) undoAlone(p *Subtx, cause error) {
	switch {
	case t.gone():
		t.markRollbackOnly("an error has ended it, and undone everything", cause)
	case p.single && t.savepoints.last().owner == p:
		t.goBack(len(t.savepoints.set) - 1)
	}
}

// gone reports whether an error has ended the transaction.
func (t *Transaction) gone() bool {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	return t.Dialect.TxEnded(ctx, t.Conn)
}

// check finds out whether the connection has survived an error that is not the server's: pgx closes it when the context
// of a statement ends.
func (t *Transaction) check(cause error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if _, err := t.Conn.ExecContext(ctx, "SELECT 1"); err != nil && !t.Dialect.IsFromServer(err) {
		t.markRollbackOnly("the connection was lost during a statement; if that had its own deadline or an errgroup's context, "+
			"use the handler's context instead", cause)
	}
}

// setSavepoint sets one. Those on top that nobody goes back to any more are released on the way, so that they don't
// pile up.
func (t *Transaction) setSavepoint(ctx context.Context, owner *Subtx, label string) error {
	kept := t.savepoints.needed()
	statement := Savepoint(kept + 1)
	if kept < len(t.savepoints.set) && t.Dialect.ErrorAbortsTx() {
		statement = ReleaseSavepoint(kept+1) + "; " + statement
	} else if err := t.release(ctx); err != nil { // not every driver sends two statements at once
		return err
	}
	if err := t.control(ctx, statement); err != nil {
		return err
	}
	t.savepoints.release(kept)
	t.savepoints.set = append(t.savepoints.set, savepoint{label: label, owner: owner})
	return nil
}

// release releases them alone.
func (t *Transaction) release(ctx context.Context) error {
	kept := t.savepoints.needed()
	if kept == len(t.savepoints.set) {
		return nil
	}
	err := t.control(ctx, ReleaseSavepoint(kept+1))
	if err == nil {
		t.savepoints.release(kept)
	}
	return err
}

// goBack undoes everything since a savepoint, which stays.
func (t *Transaction) goBack(index int) {
	if t.control(context.Background(), RollbackToSavepoint(index+1)) != nil {
		return
	}
	if t.direct.running.Load() > 0 || t.direct.wrote.Load() {
		t.markRollbackOnly(undoneByOthers, nil)
	}
	t.savepoints.goneBack(index)
}

// control sends a statement about savepoints, also if the context of the work has ended: the work may have to be
// undone. If the statement fails, something that others take for done did not run, or cannot be undone.
func (t *Transaction) control(ctx context.Context, statement string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), patience)
	defer cancel()
	_, err := t.Conn.ExecContext(ctx, statement)
	if err != nil {
		t.markRollbackOnly("a savepoint could not be set or left; if the connection is busy, the handler has left rows open", err)
	}
	return err
}

// loseOthers names the first write of others behind some savepoints.
func (t *Transaction) loseOthers(points []savepoint, own func(*Subtx) bool) {
	for _, point := range points {
		for _, by := range point.wrote {
			if line := gormconn.Line(by.wrote); !own(by) && line != "" {
				t.markRollbackOnly(undoneByOthers+", at "+line+"; use the context of idempotency.WithoutScope for a log of failures", nil)
				return
			}
		}
	}
	t.markRollbackOnly(undoneByOthers, nil)
}

const (
	tooMany        = "behind 60 writes by other handles than the handler's tx, a write that fails cannot be undone alone: use tx for large batches"
	undoneByOthers = "a rollback inside the handler has undone what others had written meanwhile"
)

// aborted is the error of what comes after a failed statement, until that is rolled back.
type aborted struct{ cause error }

func (e aborted) Error() string {
	return fmt.Sprintf("idempotency: an earlier error has aborted this transaction, which can only be rolled back: %v", e.cause)
}

func (e aborted) Unwrap() error { return e.cause }

// SQLState is PostgreSQL's for that.
func (aborted) SQLState() string { return "25P02" }
