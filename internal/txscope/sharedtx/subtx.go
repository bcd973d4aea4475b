package sharedtx

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"
	"unsafe"
)

// Subtx is what is kept or undone as one: a handler's work, that of a transaction inside the handler's, or a single
// statement.
type Subtx struct {
	Owner any // the handler whose work this is, also in the transactions inside it; nil: of a caller who is in none

	// SkipLabels keeps Enter from labelling goroutines, here and in the transactions inside.
	SkipLabels bool

	t              *Transaction
	parent         *Subtx // what this is a part of; nil: it is the whole transaction
	viaOtherHandle bool   // made by a handle of its own, so that a savepoint on the handle of the part around must not undo it
	isStatement    bool   // a statement without a transaction of its own
	isHandler      bool   // the work of another handler than the part around: it must be possible to undo it
	abortCause     error  // what has aborted it

	rolledBack atomic.Bool // it has ended with a rollback

	hasUnprotectedWrite bool            // some of it cannot be undone alone
	ctx                 context.Context // of a transaction
	readOnly            bool            // it was begun as read-only

	goroutine         int       // that has begun it
	firstWriteCallers []uintptr // the callers of its first write

	labels, previousLabels unsafe.Pointer   // of the goroutines in this part, and of the one that has entered it before that
	outer                  *Subtx           // that was entered before
	innerLabels            []unsafe.Pointer // labels of the parts that were entered since
	ended                  atomic.Bool      // the part has ended

	db          *sql.DB // whose connections are this part
	tx          *sql.Tx // the part as a transaction, whose statements are accounted for
	rollbackLog []logEntry

	acquired int  // statements on their way to db
	draining bool // no more are admitted
	closed   bool // Close has been called
}

// Transaction is the transaction that p is in.
func (p *Subtx) Transaction() *Transaction { return p.t }

// Parent is what p is a part of, or nil.
func (p *Subtx) Parent() *Subtx { return p.parent }

// Ended reports whether p has ended.
func (p *Subtx) Ended() bool { return p.ended.Load() }

// Within reports whether p is other, or inside of it.
func (p *Subtx) Within(other *Subtx) bool {
	return p != nil && (p == other || p.parent.Within(other))
}

// inSavepointScopeOf reports whether a savepoint on other's own handle may undo p.
func (p *Subtx) inSavepointScopeOf(other *Subtx) bool {
	return p != nil && (p == other || (!p.viaOtherHandle || p.parent != other) && p.parent.inSavepointScopeOf(other))
}

// isUnprotectedRoot reports whether p is the transaction itself, where an error aborts everything.
func (p *Subtx) isUnprotectedRoot() bool { return p == &p.t.root && !p.t.savepoints.hasOwner(p) }

// DB is a pool whose connections all are p. Each statement and each transaction on it stands for itself.
func (p *Subtx) DB() *sql.DB {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	return p.poolLocked()
}

// Acquire is DB for one statement, which End waits for until Done is called. It is nil if it comes too late for that.
func (p *Subtx) Acquire() *sql.DB {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	if p.draining {
		return nil
	}
	p.acquired++
	return p.poolLocked()
}

// Release ends what Admit has begun.
func (p *Subtx) Release() {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.acquired--
}

// drainIf admits no more statements if a condition holds, and reports that.
func (p *Subtx) drainIf(holds func() bool) bool {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.draining = holds()
	return p.draining
}

func (p *Subtx) poolLocked() *sql.DB {
	if p.t.connLock == nil {
		p.t.connLock = make(chan struct{}, 1)
	}
	p.t.shared.Store(true)
	if p.db == nil {
		p.db = sql.OpenDB(connector{p})
	}
	return p.db
}

// subtxKey is the key, in the context of a BeginTx, of the part that this begins.
type subtxKey struct{}

// Tx is p as a transaction.
func (p *Subtx) Tx() (*sql.Tx, error) {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	if p.closed {
		return nil, errEnded // A new transaction would never be closed.
	}
	if p.tx == nil {
		tx, err := p.poolLocked().BeginTx(context.WithValue(context.Background(), subtxKey{}, p), nil)
		if err != nil {
			return nil, err
		}
		p.tx = tx
	}
	return p.tx, nil
}

// Begin begins the work of another handler. apart says that this is done by another handle than p's own.
func (p *Subtx) Begin(owner any, apart bool) (*Subtx, *sql.Tx, error) {
	inner := &Subtx{Owner: owner, t: p.t, parent: p, viaOtherHandle: apart, isHandler: true, ctx: context.Background()}
	tx, err := p.DB().BeginTx(context.WithValue(context.Background(), subtxKey{}, inner), nil)
	return inner, tx, err
}

// errOpen: what is neither committed nor rolled back was perhaps meant to be kept.
var errTxStillOpen = errors.New("idempotency: a transaction that was begun with the handler's context is still open: commit it, or roll it back, before the handler returns")

// End is called when the handler has returned, and says why its work must not be kept. The statements and
// transactions of other goroutines may end first. One whose own context has ended is rolled back, as anywhere.
func (p *Subtx) End() error {
	if p.drainIf(func() bool { return !p.t.Shared() }) {
		return nil // nobody but the handler's own handle has used the transaction
	}
	t, here := p.t, Current()
	for began := time.Now(); ; time.Sleep(directGracePeriod / 10) {
		if err := t.lock(context.Background()); err != nil {
			return err
		}
		open := slices.IndexFunc(t.open, func(inner *Subtx) bool { return inner != p && inner.Within(p) })
		if open < 0 && p.drainIf(func() bool { return p.acquired == 0 || time.Since(began) > time.Second }) { // busy goroutines never pause
			break
		}
		if open >= 0 && (t.open[open].begunBy(here) || time.Since(began) > internalTimeout) {
			t.open[open].rollback()
			t.unlock()
			return errTxStillOpen
		}
		t.unlock()
	}
	defer t.unlock()
	t.ended = p == &t.root
	if t.pendingCopies.Load() > 0 {
		return errCopyPending
	}
	if p.abortCause != nil { // what came before the error, since a savepoint, is gone too
		return abortedError{p.abortCause}
	}
	return t.RollbackCause()
}

// begunBy reports whether the calling goroutine, which is in the part here, began p.
func (p *Subtx) begunBy(here *Subtx) bool {
	if p.SkipLabels {
		return p.goroutine == GoroutineID()
	}
	return here.entered(p)
}

// BeginGoroutine returns the goroutine that began p. It is 0 for the whole transaction.
func (p *Subtx) BeginGoroutine() int { return p.goroutine }

// Close frees what p has needed, once its transaction has ended.
func (p *Subtx) Close() {
	p.t.mu.Lock()
	db, tx := p.db, p.tx
	p.db = nil
	p.tx = nil
	p.draining = true
	p.closed = true
	p.t.mu.Unlock()
	if tx != nil {
		_ = tx.Rollback()
	}
	if db != nil {
		_ = db.Close()
	}
}

// commit keeps what p has done, as far as the part around is kept.
func (p *Subtx) commit() error {
	hasWritten := p.isHandler || p.firstWriteCallers != nil
	if err := p.rejectIfLate("COMMIT"); err != nil && hasWritten {
		p.rollback()
		return err
	}
	if p.abortCause != nil {
		failed := p.abortCause
		p.rollback()
		return abortedError{failed}
	}
	if slices.Contains(p.t.open, p.parent) {
		p.t.savepoints.passToParent(p)
	}
	p.unregister()
	p.passHooksToParent()
	return nil
}

// rollback undoes what p has done.
func (p *Subtx) rollback() {
	p.rolledBack.Store(true)
	p.reportExpiry()
	if p.hasUnprotectedWrite {
		p.t.markRollbackOnly(reasonTooManySavepoints, nil)
	}
	if index := p.t.savepoints.firstOwnedBy(p); index >= 0 {
		p.rollbackWritesSince(index, func(by *Subtx) bool { return by.Within(p) })
	}
	p.unregister()
	p.runRollbackHooks("")
}

func (p *Subtx) unregister() {
	p.t.savepoints.disown(p)
	p.t.open = slices.DeleteFunc(p.t.open, func(other *Subtx) bool { return other == p })
	p.t.writers = slices.DeleteFunc(p.t.writers, func(w writer) bool { return w.Subtx == p })
	p.t.wakeNextWaiter()
}

// rollbackWritesSince goes back to a savepoint of p if own has written anything since. What others have written meanwhile is lost
// with that, and they don't know.
func (p *Subtx) rollbackWritesSince(index int, own func(*Subtx) bool) {
	mine, theirs := writers(p.t.savepoints.stack[index:], own)
	if mine && theirs {
		p.t.markForeignWritesLost(p.t.savepoints.stack[index:], own)
	}
	if mine {
		p.t.rollbackTo(index)
	}
}

// execSavepoint runs a statement about savepoints on p's own handle.
func (p *Subtx) execSavepoint(ctx context.Context, verb, label string) error {
	switch {
	case verb == "ROLLBACK":
		return p.rollbackToLabel(ctx, label)
	case verb == "RELEASE":
		return nil // the savepoint may still be what a rollback of all of p goes back to
	case p.abortCause != nil:
		return abortedError{p.abortCause}
	}
	err := p.t.setSavepoint(ctx, p, label)
	if err == nil {
		p.appendLog(logEntry{savepoint: label})
	}
	return err
}

func (p *Subtx) rollbackToLabel(ctx context.Context, label string) error {
	t := p.t
	own := func(by *Subtx) bool { return by.inSavepointScopeOf(p) }
	for index, point := range slices.Backward(t.savepoints.stack) {
		if point.owner == p && point.label == label {
			p.rollbackWritesSince(index, own)
			p.abortCause = nil
			p.runRollbackHooks(label)
			return t.RollbackCause()
		}
	}
	if p != &t.root {
		return fmt.Errorf("idempotency: savepoint %q does not exist in this transaction", label)
	}
	// The savepoint is from before others have used the transaction.
	all := slices.Concat(t.savepoints.stack, []savepoint{t.savepoints.base})
	if _, theirs := writers(all, own); theirs {
		t.markForeignWritesLost(all, own)
	}
	if err := t.execControl(ctx, "ROLLBACK TO SAVEPOINT "+t.Dialect.QuoteIdent(label)); err != nil {
		return err
	}
	t.savepoints.stack, t.savepoints.base.writtenBy = nil, nil
	p.runRollbackHooks(label)
	return t.RollbackCause()
}
