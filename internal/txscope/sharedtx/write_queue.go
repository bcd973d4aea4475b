package sharedtx

import (
	"context"
	"database/sql"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// The server's locks belong to the whole transaction, so that the transactions inside it do not wait for each other
// there. They do here: from its first write or lock until its end, each keeps the writes and locks of other goroutines
// waiting. It may itself wait for a goroutine that was started in it, so that this one does not wait.

// writer is a transaction inside that has written or locked, and not ended.
type writer struct {
	*Subtx

	firstQuery string // statement
}

// waiter is a write that waits for writers.
type waiter struct {
	*Subtx // the transaction that the write belongs to

	current   *Subtx
	goroutine int
	ready     chan struct{} // nobody is in the way any more
}

// logicalTx is what p is a part of for the application: parts on one handle are one transaction.
func (p *Subtx) logicalTx() *Subtx {
	for p.parent != nil && !p.viaOtherHandle {
		p = p.parent
	}
	return p
}

// acquireWriteAccess lets a write of p wait until no other goroutine's transaction is in the way. It is called with the
// connection taken, which it gives back with an error.
func (t *Transaction) acquireWriteAccess(ctx context.Context, p *Subtx, query string) error {
	own := p.logicalTx()
	if len(t.writers) > 0 {
		if err := t.wait(ctx, &waiter{own, Current(), GoroutineID(), make(chan struct{}, 1)}); err != nil {
			return err
		}
	}
	if slices.Contains(t.open, own) && !slices.ContainsFunc(t.writers, func(w writer) bool { return w.Subtx == own }) {
		t.writers = append(t.writers, writer{own, query})
	}
	t.wakeNextWaiter() // a single statement is in nobody's way
	return nil
}

func (t *Transaction) wait(ctx context.Context, w *waiter) error {
	var before *Subtx
	var timeout <-chan time.Time
	for late := false; ; {
		other := t.blockerOf(w)
		if other == nil {
			t.removeWaiter(w)
			return nil
		}
		if late && other.Subtx == before {
			err := waitTimeoutError{sqltext.WrittenTable(other.firstQuery)}
			t.markRollbackOnly("a write did not run", err)
			t.removeWaiter(w)
			t.unlock()
			return err
		}
		if other.Subtx != before { // whoever waits in a long line is not stuck
			before, late, timeout = other.Subtx, false, time.After(internalTimeout)
		}
		if !slices.Contains(t.waiters, w) {
			t.waiters = append(t.waiters, w)
		}
		t.unlock()
		select {
		case <-w.ready:
		case <-timeout:
			late = true
		case <-ctx.Done():
		}
		if err := t.lock(ctx); err != nil {
			t.connLock <- struct{}{}
			t.removeWaiter(w)
			t.wakeNextWaiter() // the waiter may have been told that it is next
			t.unlock()
			return err
		}
	}
}

// treatsReadAsLock reports whether a plain read of p counts as a lock. Outside a handler, the isolation level would keep
// p's transaction from overwriting a concurrent change to the rows that it has read.
func (t *Transaction) treatsReadAsLock(p *Subtx) bool {
	own := p.logicalTx()
	mayWrite := slices.Contains(t.open, own) && !own.readOnly
	alwaysSerializable := t.Dialect.IsolationQuery() == ""
	hasConnectionsLevel := t.Isolation == sql.LevelDefault && t.root.Owner != nil // which may be any
	return mayWrite && (alwaysSerializable || hasConnectionsLevel || t.Isolation >= sql.LevelRepeatableRead)
}

func (t *Transaction) removeWaiter(w *waiter) {
	t.waiters = slices.DeleteFunc(t.waiters, func(other *waiter) bool { return other == w })
}

// blockerOf is the transaction that a write has to wait for, or nil.
func (t *Transaction) blockerOf(w *waiter) *writer {
	for i, other := range t.writers {
		if !w.Within(other.Subtx) && !w.current.entered(other.Subtx) && w.goroutine != other.goroutine {
			return &t.writers[i]
		}
	}
	return nil
}

// wakeNextWaiter tells the first write that nobody is in the way of any more.
func (t *Transaction) wakeNextWaiter() {
	for _, w := range t.waiters {
		if t.blockerOf(w) == nil {
			select {
			case w.ready <- struct{}{}:
			default: // it knows
			}
			return
		}
	}
}

// GoroutineID is this goroutine's number.
func GoroutineID() int {
	var text [32]byte
	_, number, _ := strings.Cut(string(text[:runtime.Stack(text[:], false)]), " ")
	number, _, _ = strings.Cut(number, " ")
	n, _ := strconv.Atoi(number)
	return n
}

// waitTimeoutError is the error of a write whose turn did not come.
type waitTimeoutError struct{ table string }

func (e waitTimeoutError) Error() string {
	about := "something"
	if e.table != "" {
		about = e.table
	}
	return fmt.Sprintf("idempotency: a write has waited %v for another goroutine's transaction in the same handler, which has written to or locked %s and does not end; "+
		"if that one waits for this write, send the write by its tx, or start this goroutine in it", internalTimeout, about)
}
