package sharedtx

import (
	"context"
	"sync/atomic"
)

// reasonWriteInterrupted is a reason for markRollbackOnly.
const reasonWriteInterrupted = "the context of a query that may write ended while its rows were open; " +
	"close the rows before their context ends"

// streamedWrite is a query that may write or lock rows, from its first row onwards. The application has been told that
// the query was accepted, but it can still fail.
//
// Transaction.prepareConn calls finish, through rows.bufferAll, before any other statement is sent. The query's savepoint
// is therefore still the top one at that point.
type streamedWrite struct {
	// ctx is the application's context.
	ctx   context.Context
	query string
	// done is the result of conn.supervise.
	done func(error)

	// sent is guarded by the connection lock.
	sent     sentStatement
	finished atomic.Bool

	// markErrorSeen is the result of trackPending. It is set if the query fails while ctx is alive.
	markErrorSeen func()
}

// beginStreamedWrite reports the query to the supervisor as successful. That cannot wait for the last row, because the
// supervisor needs the writes and locks in the order in which they were sent.
func (c *conn) beginStreamedWrite(ctx context.Context, query string, args []any, done func(error)) *streamedWrite {
	_, report := c.supervise(ctx, &Statement{Query: query, Args: args})
	report(nil)
	return &streamedWrite{ctx: ctx, query: query, done: done}
}

// end is called once, when the last row has been read from the connection or the query has failed in sub. After a
// failure, the handler must not commit unless it knows about the error.
func (w *streamedWrite) end(sub *Subtx, err error) {
	if err == nil {
		w.done(abortedError{}) // This only releases the statement's context. The success has been reported already.
		return
	}
	w.done(err)

	if w.ctx.Err() != nil {
		// database/sql closes the rows itself, so there is no way to tell whether the application sees the error.
		if w.mayLoseWrite(sub.t) {
			sub.t.markRollbackOnly(reasonWriteInterrupted, sub.withoutOwnCancellation(w.ctx.Err()))
		}
		return
	}
	if sub.isStatement {
		sub = sub.parent
	}
	w.markErrorSeen = sub.trackPending()
}

// mayLoseWrite reports whether the query can have changed anything.
func (w *streamedWrite) mayLoseWrite(t *Transaction) bool {
	return t.Traits.HasStoredFunctions || !t.Dialect.Syntax().IsRead(w.query)
}

// finish records the write, or rolls it back. It requires the connection lock, and must follow end.
func (w *streamedWrite) finish(err error) {
	w.finished.Store(true)
	w.sent.finish(err)
}

// errorReturned is called when Next returns the query's error. Close does not count: it is usually deferred, and its error
// discarded.
func (w *streamedWrite) errorReturned() {
	if w.markErrorSeen != nil {
		w.markErrorSeen()
	}
}

// closeFailed is called when Close returns the query's error. It rolls the query back immediately, because the next
// statement may bypass the connection lock.
func (w *streamedWrite) closeFailed(t *Transaction) {
	if w.finished.Load() {
		return
	}
	if err := t.lock(context.Background()); err == nil { // This calls finish.
		t.unlock()
	}
}
