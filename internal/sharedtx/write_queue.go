package sharedtx

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// The server's locks belong to the whole transaction, so nested transactions never block each other there. This file
// serializes them instead: from its first write or lock until it ends, a nested transaction blocks the statements
// of other goroutines, which would also see its rows and settings. Goroutines that were started inside it are exempt, because it
// may be waiting for them. With ContextOnly they are not tracked, and wait like any other.
//
// The methods of Transaction in this file require the connection lock, and hold it when they return.

// writer is an open nested transaction that has written or locked rows.
type writer struct {
	tx *Subtx
	// firstQuery is the first statement that did so. Error messages name its table.
	firstQuery string
	// blocksReads is false while it has only sent reads that count as locks.
	blocksReads bool
}

// waiter is a statement that is blocked by a writer.
type waiter struct {
	// tx is the logical transaction that the statement belongs to.
	tx *Subtx
	// current is the subtransaction that the sending goroutine is in, or nil.
	current *Subtx
	sender  sender
	// takesLock reports that the statement writes, or counts as a lock.
	takesLock bool
	// ready is signalled when no writer blocks the statement any more.
	ready chan struct{}
}

// isBlockedBy reports whether the statement must wait for the transaction of other to end.
func (w *waiter) isBlockedBy(other writer) bool {
	conflicts := w.takesLock || other.blocksReads
	belongsToTx := w.tx.Within(other.tx)
	startedInTx := w.current.entered(other.tx)
	beganTx := other.tx.wasBegunBy(w.sender)
	return conflicts && !belongsToTx && !startedInTx && !beganTx
}

// signal wakes the waiter. It never blocks.
func (w *waiter) signal() {
	select {
	case w.ready <- struct{}{}:
	default: // A signal is already pending.
	}
}

// awaitTurn waits until no other goroutine's transaction blocks a statement of sub. If that statement writes or locks, it then
// registers sub's transaction as a writer. It releases the connection lock while it waits.
func (t *Transaction) awaitTurn(ctx context.Context, sub *Subtx, query string, mode access) (err error) {
	takesLock := mode == writeAccess
	if !takesLock {
		if takesLock, err = t.treatsReadAsLock(ctx, sub); err != nil {
			return err
		}
	}
	tx := sub.logicalTx()
	isForeign := func(other writer) bool { return !tx.Within(other.tx) }
	if slices.ContainsFunc(t.writers, isForeign) {
		w := &waiter{tx: tx, current: Current(), sender: sub.caller(), takesLock: takesLock, ready: make(chan struct{}, 1)}
		err := t.wait(ctx, w)
		if timeout, ok := errors.AsType[waitTimeoutError](err); ok {
			_ = sub.reportRejection(sqltext.WrittenTable(query), timeout.reason())
		}
		if err != nil {
			return err
		}
	}
	if takesLock && t.isOpen(tx) {
		t.addWriter(writer{tx: tx, firstQuery: query, blocksReads: mode == writeAccess})
	}
	t.wakeNextWaiter() // A single statement does not become a writer, so the next waiter may be able to proceed.
	return nil
}

// wait returns when no writer blocks w. It fails if ctx ends, if the transaction stops accepting statements, or if the
// same writer blocks w for internalTimeout.
func (t *Transaction) wait(ctx context.Context, w *waiter) error {
	t.waiters = append(t.waiters, w)

	var previousBlocker *Subtx
	var timeout <-chan time.Time
	timedOut := false
	for {
		blocker := t.blockerOf(w)
		switch {
		case blocker == nil:
			t.removeWaiter(w)
			return nil
		case t.RollbackCause() != nil: // An earlier statement may have waited in vain.
			t.removeWaiter(w)
			return t.RollbackCause()
		case blocker.tx != previousBlocker:
			// The timeout restarts for each blocker: a long queue that advances is not a deadlock.
			previousBlocker = blocker.tx
			timeout = time.After(internalTimeout)
		case timedOut:
			t.removeWaiter(w)
			err := waitTimeoutError{table: sqltext.WrittenTable(blocker.firstQuery)}
			t.markRollbackOnly("a queued statement did not run", err)
			return err
		}

		timedOut = t.sleepUnlocked(ctx, w, timeout)

		err := ctx.Err()
		if err == nil {
			err = t.prepareConn(ctx)
		}
		if err != nil {
			t.removeWaiter(w)
			t.wakeNextWaiter() // w may have received the signal that the next waiter now needs.
			return err
		}
	}
}

// sleepUnlocked releases the connection lock until w is signalled, timeout fires or ctx ends. Like [sync.Cond.Wait], it
// always reacquires the lock before it returns.
func (t *Transaction) sleepUnlocked(ctx context.Context, w *waiter, timeout <-chan time.Time) (timedOut bool) {
	t.unlock()
	defer t.relock()
	select {
	case <-timeout:
		return true
	case <-w.ready:
		return false
	case <-ctx.Done():
		return false
	}
}

// blockerOf returns the first writer that w must wait for, or nil.
func (t *Transaction) blockerOf(w *waiter) *writer {
	for i := range t.writers {
		if w.isBlockedBy(t.writers[i]) {
			return &t.writers[i]
		}
	}
	return nil
}

// wakeNextWaiter signals the first waiter that is no longer blocked.
func (t *Transaction) wakeNextWaiter() {
	for _, w := range t.waiters {
		if t.blockerOf(w) == nil {
			w.signal()
			return
		}
	}
}

func (t *Transaction) removeWaiter(w *waiter) {
	t.waiters = slices.DeleteFunc(t.waiters, func(other *waiter) bool { return other == w })
}

// isOpen reports whether sub is a nested transaction that has not ended.
func (t *Transaction) isOpen(sub *Subtx) bool { return slices.Contains(t.open, sub) }

// addWriter registers added, unless its transaction is a writer already.
func (t *Transaction) addWriter(added writer) {
	index := slices.IndexFunc(t.writers, func(w writer) bool { return w.tx == added.tx })
	if index < 0 {
		t.writers = append(t.writers, added)
	} else if added.blocksReads {
		t.writers[index].blocksReads = true
	}
}

// waitTimeoutError is returned for a statement that one transaction has blocked for too long.
type waitTimeoutError struct {
	// table is the first table that the blocking transaction wrote to. It is empty if that is unknown.
	table string
}

func (e waitTimeoutError) Error() string { return "idempotency: " + e.reason() }

func (e waitTimeoutError) reason() string {
	action := "written, locked, or used a setting, a cursor or a function"
	if e.table != "" {
		action = "written to or locked " + e.table
	}
	return fmt.Sprintf("a statement timed out after %v waiting for another goroutine's open transaction in the same handler, "+
		"which has %s; if that transaction is waiting for this statement, let it end first, use its tx for the statement, "+
		"or, without ContextOnly, start this goroutine inside it", internalTimeout, action)
}
