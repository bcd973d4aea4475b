package idempotency

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// Do reaches its handler in these steps:
//
//  1. newEventCall validates the arguments and resolves the settings.
//  2. eventCall.execute finds out whether the call is standalone or joined, and asks the store for that kind of
//     transaction.
//  3. Package delivery claims the key. If it wins, it calls eventCall.Handle, and commits what that returns.
//  4. call.runHandler runs the handler in the claim's transaction. Package txscope routes its statements there.
//  5. Package verdict decides from the handler's result, and from what txscope has seen, whether the call commits.
//  6. eventCall.run calls the functions of AfterCommit, and reports the result.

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

	// earlier is the event's row under an earlier ID, once the call has found that instead of running the handler.
	earlier *store.Row

	// digestStorage is the backing array of delivery.Digest, which saves an allocation for the default digest. Other
	// digests are stored with their name as a prefix, and do not fit.
	digestStorage [sha256.Size]byte
}

// newEventCall rejects everything that can be rejected before any SQL runs.
func newEventCall(db *gorm.DB, source, id string, body []byte, opts []Option) (*eventCall, error) {
	r, err := newRequest(db, source)
	if err != nil {
		return nil, err
	}
	if err := validateNewEventID(id); err != nil {
		return nil, err
	}
	c := &eventCall{call: call{request: r}, body: body}
	if err := c.options.apply(opts); err != nil {
		return nil, err
	}
	digest := c.options.digest.appendStored(c.digestStorage[:0], body)
	c.delivery = delivery.Delivery{
		Key:        c.key(id),
		EarlierIDs: c.options.Earlier.IDs,
		Digest:     c.options.Marks.Before(digest),
		Handler:    c,
		Began:      c.began,
	}
	c.initScope(c.delivery.Key)
	c.scope.Queue = &c.delivery
	return c, nil
}

// run processes the event with handler, and then does what has to wait for the end of the transaction.
func (c *eventCall) run(handler func(tx *gorm.DB) error) (*Result, error) {
	c.handler = handler
	defer c.release()

	result := delivery.Failure(verdict.ErrAbandoned) // This is reported if the handler panics.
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
		result.Err = verdict.MarkUnrelated(result.Err)
	}
	if result.Outcome == delivery.Executed {
		c.runAfterCommit(c.delivery.Key.String)
	}
	if c.joined() && verdict.IsSkip(result.Err) {
		return nil, verdict.JoinedSkip(result.Err)
	}
	return c.publicResult(result)
}

// failedInClaim reports whether a failed call began its own transaction, or tried to, and never got to the user's code.
// The event cannot have caused such a failure. A joined call never counts, because its claim can fail as a result of
// the caller's earlier statements in the transaction, which may depend on the event.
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
		// A joined call ignores the wait, because it would hold the caller's locks meanwhile. Two callers that wait for
		// each other's key would both fail, after the whole wait.
		if !c.joined() {
			c.delivery.Wait = c.options.wait
			c.delivery.Queue = c.queue()
		}
		if c.options.before != nil {
			c.delivery.Before = c.before
			c.delivery.Group = c.group()
		}
		defer c.endGrace()
		return protocol(c.ctx)
	})
	if result.Outcome == delivery.Failed {
		txscope.RecordFailedCall(c.db)
	}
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

// group returns the delivery.Group through which package inbox lets concurrent deliveries share their statements, or nil if
// the call has none. It also returns nil if the call needs a level above READ COMMITTED, which those statements do not provide.
func (c *eventCall) group() delivery.Group {
	if c.isolation() > sql.LevelReadCommitted {
		return nil
	}
	return c.options.Group
}

// Handle implements delivery.Handler.
func (c *eventCall) Handle(tx store.Tx) (store.Response, error) {
	earlier, err := c.findEarlier()
	if err != nil {
		return store.Response{}, err
	}
	c.earlier = earlier
	if earlier != nil {
		return earlier.Response, nil
	}

	ctx := c.ctx
	if c.graceCtx != nil {
		ctx = c.graceCtx
		if c.scope.CallerErr == nil {
			c.scope.CallerErr = c.ctx.Err
		}
	}
	return c.runHandler(ctx, tx, c.handler)
}

// findEarlier returns the first row that the claim has found under an earlier ID, and that belongs to the event. It may be nil.
func (c *eventCall) findEarlier() (*store.Row, error) {
	for i, row := range c.delivery.EarlierRows() {
		if row == nil {
			continue
		}
		key := c.key(c.delivery.EarlierIDs[i])
		if c.joined() && txscope.Holds(c.scope.Parent, c.plugin.scopeKey(key)) { // The row is that of a handler that is still running.
			return nil, txscope.ReentrantError(key)
		}
		mismatch := c.checkDigest(key, payload{body: c.body, digest: c.delivery.Digest}, *row)
		belongsToOtherEvent := c.options.Earlier.Shared && errors.Is(mismatch, ErrDigestMismatch)
		if !belongsToOtherEvent {
			return row, delivery.DuplicateOf(key, *row, mismatch).Err
		}
	}
	return nil, nil
}

// CheckDigest implements delivery.Handler.
func (c *eventCall) CheckDigest(stored store.Row) error {
	return c.checkDigest(c.delivery.Key, payload{body: c.body, digest: c.delivery.Digest}, stored)
}

// publicResult converts the protocol's result to what Do returns.
func (c *eventCall) publicResult(r delivery.Result) (*Result, error) {
	if r.Err != nil {
		return nil, verdict.Original(r.Err)
	}
	if r.Outcome == delivery.Executed && c.earlier != nil {
		r = delivery.Result{Outcome: delivery.Replayed, ClaimedAt: c.earlier.ClaimedAt}
	}
	result := newResult(c.delivery.Response(), r.ClaimedAt)
	result.Replayed = r.Outcome == delivery.Replayed
	result.Provisional = c.joined()
	return result, nil
}
