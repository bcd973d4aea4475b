package idempotency

import (
	"context"
	"crypto/sha256"
	"database/sql"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// defaultQueueConcurrency limits concurrent lookups of one key on a pool without a limit, which could otherwise take all
// of the server's connections.
const defaultQueueConcurrency = 16

// eventCall is a call of Do, DoValue or Replay. It implements delivery.Handler.
type eventCall struct {
	call

	delivery delivery.Delivery
	body     []byte
	handler  func(tx *gorm.DB) error

	// graceCtx replaces the caller's context once the function of WithBefore has succeeded.
	graceCtx *grace.Context

	// beforeFailed reports that the function of WithBefore returned an error.
	beforeFailed bool

	// digestStorage holds a digest without a name, which saves an allocation.
	digestStorage [sha256.Size]byte
}

// newEventCall rejects everything that can be rejected before any SQL runs.
func newEventCall(db *gorm.DB, source, id string, body []byte, opts []Option) (*eventCall, error) {
	r, err := newRequest(db, source)
	if err != nil {
		return nil, err
	}
	if err := validateEventID(id); err != nil {
		return nil, err
	}
	c := &eventCall{call: call{request: r}, body: body}
	if err := c.options.apply(opts); err != nil {
		return nil, err
	}
	c.delivery = delivery.Delivery{
		Key:     c.key(id),
		Digest:  c.options.digest.appendStored(c.digestStorage[:0], body),
		Handler: c,
		Began:   c.began,
	}
	c.queued = &c.delivery
	c.initScope(c.delivery.Key)
	return c, nil
}

// run processes the event with handler, and then does what has to wait for the end of the transaction.
func (c *eventCall) run(handler func(tx *gorm.DB) error) (*Result, error) {
	c.handler = handler
	defer c.release()

	result := delivery.Failure(delivery.ErrAbandoned) // This is reported if the handler panics.
	c.startTrace(Call{Source: c.source, EventID: c.delivery.Key.EventID, Events: 1})
	defer func() { c.endTrace(result.Err) }()
	defer func() {
		r := c.newReporter()
		r.observe(c.delivery.Key, result, c.delivery.Progress())
		r.recordFailure(c.delivery.Key, result, c.delivery.Progress())
		r.flush()
	}()
	result = c.execute(c.delivery.Run)
	if result.Outcome == delivery.Failed && c.failedInClaim() {
		result.Err = markUnrelated(result.Err)
	}
	if result.Outcome == delivery.Executed {
		c.runAfterCommit()
	}
	return c.publicResult(result)
}

// failedInClaim reports whether a failed call began its own transaction, or tried to, and never got to the user's
// code. The claim of a joined call can also fail because of what its caller did before.
func (c *eventCall) failedInClaim() bool {
	return c.prepared && !c.joined() && !c.delivery.Progress().Claimed && !c.beforeFailed
}

// replay returns the stored response. It is not a delivery, so it is not reported.
func (c *eventCall) replay() (*Result, error) {
	defer c.release()
	return c.publicResult(c.execute(c.delivery.Replay))
}

// release drops the payload and the handler. Code that retains the handler's context retains the call.
func (c *eventCall) release() {
	c.body = nil
	c.handler = nil
}

// execute runs a method of c.delivery in the call's scope.
func (c *eventCall) execute(protocol func(context.Context) delivery.Result) delivery.Result {
	result := c.inScope(func() delivery.Result {
		beginner, err := c.prepare()
		if err != nil {
			return delivery.Failure(err)
		}
		c.delivery.Beginner = beginner
		// A joined call never waits, because it would hold the caller's locks meanwhile. Two callers that wait for each
		// other's key would both fail, after the whole wait.
		if !c.joined() {
			c.delivery.Wait = c.options.wait
			c.delivery.Queue = c.queue()
		}
		if c.options.before != nil {
			c.delivery.Before = c.before
		}
		defer c.endGrace()
		return protocol(c.ctx)
	})
	result.Err = store.WithContextError(c.ctx, result.Err)
	return result
}

// queue returns the in-process queue of a standalone call. A custom pool has none, because it may choose a database
// per context.
func (c *eventCall) queue() delivery.Queue {
	pool, isPool := c.scope.Conn.(*sql.DB)
	if !isPool {
		return delivery.Queue{}
	}
	queue := delivery.Queue{Gate: &c.plugin.gate, Pool: pool, Concurrency: defaultQueueConcurrency}
	if limit := pool.Stats().MaxOpenConnections; limit > 0 {
		queue.Concurrency = limit
	}
	return queue
}

// Handle implements delivery.Handler.
func (c *eventCall) Handle(tx store.Tx) (store.Response, error) {
	if c.graceCtx == nil {
		return c.runHandler(c.ctx, tx, c.handler)
	}
	c.scope.CallerErr = c.ctx.Err
	return c.runHandler(c.graceCtx, tx, c.handler)
}

// CheckDigest implements delivery.Handler.
func (c *eventCall) CheckDigest(stored store.Row) error {
	return c.checkDigest(c.delivery.Key, payload{body: c.body, digest: c.delivery.Digest}, stored)
}

// publicResult converts the protocol's result to what Do returns.
func (c *eventCall) publicResult(r delivery.Result) (*Result, error) {
	if r.Err != nil {
		return nil, r.Err
	}
	result := newResult(c.delivery.Response(), r.ClaimedAt)
	result.Replayed = r.Outcome == delivery.Replayed
	result.Provisional = c.joined()
	return result, nil
}
