package sharedtx

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/goroutine"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// The server's locks belong to the whole transaction, so nested transactions never block each other there. This file
// serializes them instead: from its first write or lock until it ends, a nested transaction blocks the writes and locks
// of other goroutines. Goroutines that were started inside it are exempt, because it may be waiting for them.
// With ContextOnly they are not tracked, and wait like any other.
//
// The methods of Transaction in this file require the connection lock, and hold it when they return.

// writer is an open nested transaction that has written or locked rows.
type writer struct {
	tx *Subtx
	// firstQuery is the first statement that did so. Error messages name its table.
	firstQuery string
}

// waiter is a write that is blocked by a writer.
type waiter struct {
	// tx is the logical transaction that the write belongs to.
	tx *Subtx
	// current is the subtransaction that the writing goroutine is in, or nil.
	current   *Subtx
	goroutine int64
	// ready is signalled when no writer blocks the write any more.
	ready chan struct{}
}

// isBlockedBy reports whether the write must wait for tx to end.
func (w *waiter) isBlockedBy(tx *Subtx) bool {
	belongsToTx := w.tx.Within(tx)
	startedInTx := w.current.entered(tx)
	beganTx := w.goroutine == tx.goroutine
	return !belongsToTx && !startedInTx && !beganTx
}

// signal wakes the waiter. It never blocks.
func (w *waiter) signal() {
	select {
	case w.ready <- struct{}{}:
	default: // A signal is already pending.
	}
}

// acquireWriteAccess waits until no other goroutine's transaction blocks a write of sub, and then registers sub's
// transaction as a writer. It releases the connection lock while it waits.
func (t *Transaction) acquireWriteAccess(ctx context.Context, sub *Subtx, query string) error {
	tx := sub.logicalTx()
	if len(t.writers) > 0 {
		w := &waiter{tx: tx, current: Current(), goroutine: goroutine.ID(), ready: make(chan struct{}, 1)}
		err := t.wait(ctx, w)
		if timeout, ok := errors.AsType[waitTimeoutError](err); ok {
			_ = sub.reportRejection(sqltext.WrittenTable(query), timeout.reason())
		}
		if err != nil {
			return err
		}
	}
	if t.isOpen(tx) && !t.isWriter(tx) {
		t.writers = append(t.writers, writer{tx: tx, firstQuery: query})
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
		case blocker.tx != previousBlocker:
			// The timeout restarts for each blocker: a long queue that advances is not a deadlock.
			previousBlocker = blocker.tx
			timeout = time.After(internalTimeout)
		case timedOut:
			t.removeWaiter(w)
			err := waitTimeoutError{table: sqltext.WrittenTable(blocker.firstQuery)}
			t.markRollbackOnly("a queued write did not run", err)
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
		if w.isBlockedBy(t.writers[i].tx) {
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

func (t *Transaction) isWriter(tx *Subtx) bool {
	return slices.ContainsFunc(t.writers, func(w writer) bool { return w.tx == tx })
}

// waitTimeoutError is returned for a write that one transaction has blocked for too long.
type waitTimeoutError struct {
	// table is the first table that the blocking transaction wrote to. It is empty if that is unknown.
	table string
}

func (e waitTimeoutError) Error() string { return "idempotency: " + e.reason() }

func (e waitTimeoutError) reason() string {
	table := "a table"
	if e.table != "" {
		table = e.table
	}
	return fmt.Sprintf("a write timed out after %v waiting for another goroutine's open transaction in the same handler, "+
		"which has written to or locked %s; if that transaction is waiting for this write, "+
		"use its tx for the write, or start this goroutine inside it", internalTimeout, table)
}
