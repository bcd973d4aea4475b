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

	t       *Transaction
	around  *Subtx // what this is a part of; nil: it is the whole transaction
	apart   bool   // made by a handle of its own, so that a savepoint on the handle of the part around must not undo it
	single  bool   // a statement without a transaction of its own
	handler bool   // the work of another handler than the part around: it must be possible to undo it
	failed  error  // what has aborted it

	rolledBack atomic.Bool // it has ended with a rollback

	exposed bool            // some of it cannot be undone alone
	ctx     context.Context // of a transaction
	reads   bool            // it was begun as read-only

	goroutine int       // that has begun it
	wrote     []uintptr // the callers of its first write

	labels, before unsafe.Pointer   // of the goroutines in this part, and of the one that has entered it before that
	outer          *Subtx           // that was entered before
	inner          []unsafe.Pointer // labels of the parts that were entered since
	over           atomic.Bool      // the part has ended

	db    *sql.DB // whose connections are this part
	tx    *sql.Tx // the part as a transaction, whose statements are accounted for
	steps []step

	admitted int  // statements on their way to db
	closed   bool // no more are admitted
	released bool // Close has been called
}

// Transaction is the transaction that p is in.
func (p *Subtx) Transaction() *Transaction { return p.t }

// Parent is what p is a part of, or nil.
func (p *Subtx) Parent() *Subtx { return p.around }

// Ended reports whether p has ended.
func (p *Subtx) Ended() bool { return p.over.Load() }

// Within reports whether p is other, or inside of it.
func (p *Subtx) Within(other *Subtx) bool {
	return p != nil && (p == other || p.around.Within(other))
}

// undoneBySavepointOf reports whether a savepoint on other's own handle may undo p.
func (p *Subtx) undoneBySavepointOf(other *Subtx) bool {
	return p != nil && (p == other || (!p.apart || p.around != other) && p.around.undoneBySavepointOf(other))
}

// isWhole reports whether p is the transaction itself, where an error aborts everything.
func (p *Subtx) isWhole() bool { return p == &p.t.root && !p.t.savepoints.owns(p) }

// DB is a pool whose connections all are p. Each statement and each transaction on it stands for itself.
func (p *Subtx) DB() *sql.DB {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	return p.pool()
}

// Acquire is DB for one statement, which End waits for until Done is called. It is nil if it comes too late for that.
func (p *Subtx) Acquire() *sql.DB {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	if p.closed {
		return nil
	}
	p.admitted++
	return p.pool()
}

// Release ends what Admit has begun.
func (p *Subtx) Release() {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.admitted--
}

// closeIf admits no more statements if a condition holds, and reports that.
func (p *Subtx) closeIf(holds func() bool) bool {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.closed = holds()
	return p.closed
}

func (p *Subtx) pool() *sql.DB {
	if p.t.turn == nil {
		p.t.turn = make(chan struct{}, 1)
	}
	p.t.shared.Store(true)
	if p.db == nil {
		p.db = sql.OpenDB(connector{p})
	}
	return p.db
}

// partKey is the key, in the context of a BeginTx, of the part that this begins.
type partKey struct{}

// Tx is p as a transaction.
func (p *Subtx) Tx() (*sql.Tx, error) {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	if p.released {
		return nil, errEnded // A new transaction would never be closed.
	}
	if p.tx == nil {
		tx, err := p.pool().BeginTx(context.WithValue(context.Background(), partKey{}, p), nil)
		if err != nil {
			return nil, err
		}
		p.tx = tx
	}
	return p.tx, nil
}

// Begin begins the work of another handler. apart says that this is done by another handle than p's own.
func (p *Subtx) Begin(owner any, apart bool) (*Subtx, *sql.Tx, error) {
	inner := &Subtx{Owner: owner, t: p.t, around: p, apart: apart, handler: true, ctx: context.Background()}
	tx, err := p.DB().BeginTx(context.WithValue(context.Background(), partKey{}, inner), nil)
	return inner, tx, err
}

// errOpen: what is neither committed nor rolled back was perhaps meant to be kept.
var errOpen = errors.New("idempotency: a transaction that was begun with the handler's context is still open: commit it, or roll it back, before the handler returns")

// End is called when the handler has returned, and says why its work must not be kept. The statements and
// transactions of other goroutines may end first. One whose own context has ended is rolled back, as anywhere.
func (p *Subtx) End() error {
	if p.closeIf(func() bool { return !p.t.Shared() }) {
		return nil // nobody but the handler's own handle has used the transaction
	}
	t, here := p.t, Current()
	for began := time.Now(); ; time.Sleep(moment / 10) {
		if err := t.take(context.Background()); err != nil {
			return err
		}
		open := slices.IndexFunc(t.open, func(inner *Subtx) bool { return inner != p && inner.Within(p) })
		if open < 0 && p.closeIf(func() bool { return p.admitted == 0 || time.Since(began) > time.Second }) { // busy goroutines never pause
			break
		}
		if open >= 0 && (t.open[open].begunBy(here) || time.Since(began) > patience) {
			t.open[open].rollback()
			t.give()
			return errOpen
		}
		t.give()
	}
	defer t.give()
	t.ended = p == &t.root
	if t.copies.Load() > 0 {
		return errCopying
	}
	if p.failed != nil { // what came before the error, since a savepoint, is gone too
		return aborted{p.failed}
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
	p.closed = true
	p.released = true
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
	hasWritten := p.handler || p.wrote != nil
	if err := p.rejectIfLate("COMMIT"); err != nil && hasWritten {
		p.rollback()
		return err
	}
	if p.failed != nil {
		failed := p.failed
		p.rollback()
		return aborted{failed}
	}
	if slices.Contains(p.t.open, p.around) {
		p.t.savepoints.inherit(p)
	}
	p.leave()
	p.handOver()
	return nil
}

// rollback undoes what p has done.
func (p *Subtx) rollback() {
	p.rolledBack.Store(true)
	p.reportExpiry()
	if p.exposed {
		p.t.markRollbackOnly(tooMany, nil)
	}
	if index := p.t.savepoints.first(p); index >= 0 {
		p.undoSince(index, func(by *Subtx) bool { return by.Within(p) })
	}
	p.leave()
	p.backTo("")
}

func (p *Subtx) leave() {
	p.t.savepoints.disown(p)
	p.t.open = slices.DeleteFunc(p.t.open, func(other *Subtx) bool { return other == p })
	p.t.writers = slices.DeleteFunc(p.t.writers, func(w writer) bool { return w.Subtx == p })
	p.t.wake()
}

// undoSince goes back to a savepoint of p if own has written anything since. What others have written meanwhile is lost
// with that, and they don't know.
func (p *Subtx) undoSince(index int, own func(*Subtx) bool) {
	mine, theirs := writers(p.t.savepoints.set[index:], own)
	if mine && theirs {
		p.t.loseOthers(p.t.savepoints.set[index:], own)
	}
	if mine {
		p.t.goBack(index)
	}
}

// savepoint runs a statement about savepoints on p's own handle.
func (p *Subtx) savepoint(ctx context.Context, verb, label string) error {
	switch {
	case verb == "ROLLBACK":
		return p.goBackTo(ctx, label)
	case verb == "RELEASE":
		return nil // the savepoint may still be what a rollback of all of p goes back to
	case p.failed != nil:
		return aborted{p.failed}
	}
	err := p.t.setSavepoint(ctx, p, label)
	if err == nil {
		p.note(step{savepoint: label})
	}
	return err
}

func (p *Subtx) goBackTo(ctx context.Context, label string) error {
	t := p.t
	own := func(by *Subtx) bool { return by.undoneBySavepointOf(p) }
	for index, point := range slices.Backward(t.savepoints.set) {
		if point.owner == p && point.label == label {
			p.undoSince(index, own)
			p.failed = nil
			p.backTo(label)
			return t.RollbackCause()
		}
	}
	if p != &t.root {
		return fmt.Errorf("idempotency: savepoint %q does not exist in this transaction", label)
	}
	// The savepoint is from before others have used the transaction.
	all := slices.Concat(t.savepoints.set, []savepoint{t.savepoints.start})
	if _, theirs := writers(all, own); theirs {
		t.loseOthers(all, own)
	}
	if err := t.control(ctx, "ROLLBACK TO SAVEPOINT "+t.Dialect.QuoteIdent(label)); err != nil {
		return err
	}
	t.savepoints.set, t.savepoints.start.wrote = nil, nil
	p.backTo(label)
	return t.RollbackCause()
}
