package sharedtx

import (
	"context"
	"errors"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// Supervisor is implemented by a Part's Owner that follows the statements of its handler.
type Supervisor interface {
	// StatementDone is called once the result of a statement is known. For a write, it runs on the sending goroutine.
	StatementDone(ctx context.Context, statement Statement, err error)

	// WriteExpired is called if a transaction that has written is rolled back after its context has ended with err.
	// callers are those of its first write.
	WriteExpired(err error, callers []uintptr)

	// RejectLateWrite returns the error for a write that arrives after the handler's work was rolled back.
	RejectLateWrite(query string) error

	// StatementDeadline returns when statements must end regardless of their context, or the zero time.
	StatementDeadline() time.Time

	// NeedsCurrentReads reports whether queries must see rows that were committed after the transaction's snapshot.
	NeedsCurrentReads() bool
}

// Statement is a statement in a handler's transaction.
type Statement struct {
	Query string
	Args  []any
	// ViaOtherHandle reports that the statement was not sent through the handler's tx.
	ViaOtherHandle bool
	// Subtx is the transaction that the statement was sent in, or nil if it was not sent in one of this package.
	Subtx *Subtx
}

func (c *conn) owner() any {
	if c.begun != nil {
		return c.begun.Owner
	}
	return c.subtx.Owner
}

// queryToSend applies Supervisor.NeedsCurrentReads.
func (c *conn) queryToSend(query string) string {
	if supervisor, supervised := c.owner().(Supervisor); supervised && supervisor.NeedsCurrentReads() {
		return c.subtx.t.Dialect.CurrentRead(query)
	}
	return query
}

// supervise returns the context to send a statement with, and a function that must be called once with its result.
func (c *conn) supervise(ctx context.Context, query string, args []any) (_ context.Context, done func(error)) {
	statement := Statement{Query: query, Args: args, ViaOtherHandle: true, Subtx: c.begun}
	if c.begun != nil {
		statement.ViaOtherHandle = c.begun.viaOtherHandle && !c.begun.isHandler
	}
	supervisor, supervised := c.owner().(Supervisor)
	if !supervised {
		return ctx, func(error) {}
	}
	limited := ctx
	cancel := func() {}
	if deadline := supervisor.StatementDeadline(); !deadline.IsZero() {
		limited, cancel = context.WithDeadline(ctx, deadline)
	}
	return limited, func(err error) {
		cancel()
		repeatsEarlierError := err != nil && errors.As(err, new(abortedError))
		if !repeatsEarlierError {
			supervisor.StatementDone(ctx, statement, err)
		}
	}
}

// reportExpiry is called when p is rolled back.
func (p *Subtx) reportExpiry() {
	supervisor, supervised := p.Owner.(Supervisor)
	if supervised && p.firstWriteCallers != nil && p.ctx != nil && p.ctx.Err() != nil {
		supervisor.WriteExpired(p.ctx.Err(), p.firstWriteCallers)
	}
}

// RolledBack reports whether p belongs to a handler whose work was rolled back to its savepoint.
func (p *Subtx) RolledBack() bool { return p.rolledBackHandler() != nil }

func (p *Subtx) rolledBackHandler() Supervisor {
	for ; p != nil; p = p.parent {
		if supervisor, supervised := p.Owner.(Supervisor); supervised && p.isHandler && p.rolledBack.Load() {
			return supervisor
		}
	}
	return nil
}

// rejectIfLate returns an error if p is discarded. The transaction continues, and would commit the write without the
// handler's key.
func (p *Subtx) rejectIfLate(query string) error {
	if handler := p.rolledBackHandler(); handler != nil {
		return handler.RejectLateWrite(query)
	}
	return nil
}

// Abort rolls the whole transaction back while its handler is still running. Later statements fail.
func (t *Transaction) Abort(cause error) {
	t.rollbackCause.Store(&cause)
	_ = gormconn.Rollback(t.Conn) // If this fails, the transaction has ended already or ends with its connection.
}
