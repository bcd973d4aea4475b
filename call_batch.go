package idempotency

import (
	"crypto/sha256"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// batchRequest is a call of DoBatch. It implements delivery.BatchHandler.
type batchRequest struct {
	request

	batch   delivery.Batch
	events  []Event
	handler func(tx *gorm.DB, fresh []Event) error

	// latest is the latest attempt, or nil.
	latest *batchCall
}

// newBatchRequest rejects everything that can be rejected for the whole batch before any SQL runs.
func newBatchRequest(db *gorm.DB, source string, events []Event, handler func(*gorm.DB, []Event) error, opts []Option) (*batchRequest, error) {
	r, err := newRequest(db, source)
	if err != nil {
		return nil, err
	}
	b := &batchRequest{request: r, events: events, handler: handler}
	if err := b.options.apply(opts); err != nil {
		return nil, err
	}
	if handler == nil {
		return nil, errNilHandler()
	}
	if b.options.before != nil {
		return nil, store.Unsupported("WithBefore in DoBatch; call Do for each event instead")
	}
	b.batch = delivery.Batch{
		Source:   source,
		Events:   digestEvents(b.options.digest, events),
		Handler:  b,
		Database: b.store,
		Wait:     b.options.wait,
		Began:    b.began,
		Ordered:  b.options.strictOrder,
	}
	return b, nil
}

func digestEvents(digest Digest, events []Event) []delivery.Event {
	digested := make([]delivery.Event, len(events))
	storage := make([]byte, 0, len(events)*sha256.Size) // This saves an allocation per event.
	for i, event := range events {
		start := len(storage)
		storage = digest.appendStored(storage, event.Body)
		digested[i] = delivery.Event{ID: event.ID, Digest: storage[start:]}
	}
	return digested
}

// run processes the events, and returns what DoBatch returns.
func (b *batchRequest) run() ([]BatchResult, error) {
	err := delivery.ErrAbandoned // This is reported if the handler panics.
	b.startTrace(Call{Source: b.source, Batch: true, Events: len(b.events)})
	defer func() { b.endTrace(err) }()
	defer b.report()
	b.batch.Run(b.ctx)
	results := b.results()
	err = batchError(results)
	return results, err
}

func (b *batchRequest) results() []BatchResult {
	results := make([]BatchResult, len(b.events))
	for i, event := range b.batch.Events {
		if event.Result.Err != nil {
			results[i] = BatchResult{Err: event.Result.Err}
			continue
		}
		results[i] = BatchResult{
			Replayed:    event.Result.Outcome == delivery.Replayed,
			Provisional: event.Progress.Joined,
			ClaimedAt:   event.Result.ClaimedAt,
		}
	}
	return results
}

// report observes each event, and records one failure for each key that has any.
func (b *batchRequest) report() {
	r := reporter{request: &b.request}
	if b.latest != nil {
		r = b.latest.newReporter()
	}
	recorded := make(map[string]bool)
	for _, event := range b.batch.Events {
		key := b.key(event.ID)
		r.observe(key, event.Result, event.Progress)
		if event.Result.Err != nil && !recorded[event.ID] {
			recorded[event.ID] = true
			r.recordFailure(key, event.Result, event.Progress)
		}
	}
	r.flush()
}

// CheckKey implements delivery.BatchHandler.
func (*batchRequest) CheckKey(key store.Key) error { return validateEventID(key.EventID) }

// CheckDigest implements delivery.BatchHandler.
func (b *batchRequest) CheckDigest(event int, stored store.Row) error {
	delivered := payload{body: b.events[event].Body, digest: b.batch.Events[event].Digest}
	return b.checkDigest(b.keyOf(event), delivered, stored)
}

// IsRejection implements delivery.BatchHandler.
func (*batchRequest) IsRejection(err error) bool { return !Retryable(err) || errors.Is(err, ErrSkip) }

// IsSkip implements delivery.BatchHandler.
func (*batchRequest) IsSkip(err error) bool { return Decide(err) == Ack }

// MarkUnrelated implements delivery.BatchHandler.
func (*batchRequest) MarkUnrelated(err error) error { return markUnrelated(err) }

// NewScope implements delivery.BatchHandler.
func (b *batchRequest) NewScope(events []int) delivery.Scope {
	c := &batchCall{call: call{request: b.request, responseClosed: true}, batch: b, events: events}
	c.initScope(b.keyOf(events[0]))
	b.latest = c
	return c
}

func (b *batchRequest) keyOf(event int) store.Key { return b.key(b.events[event].ID) }

// batchCall is one attempt of a batch. It implements delivery.Scope.
type batchCall struct {
	call

	batch *batchRequest

	// events has the indexes of the events to claim.
	events []int

	// report has what is known about the handler. Report adds the rest.
	report delivery.ScopeReport
}

// Run implements delivery.Scope.
func (c *batchCall) Run(transact func(store.Beginner) delivery.Result) delivery.Result {
	defer c.release()
	result := c.inScope(func() delivery.Result {
		if err := c.holdOtherKeys(); err != nil {
			return delivery.Failure(err)
		}
		beginner, err := c.prepare()
		if err != nil {
			return delivery.Failure(err)
		}
		return transact(beginner)
	})
	if result.Outcome == delivery.Executed {
		c.runAfterCommit()
	}
	return result
}

// release drops the payloads and the handler. Code that retains the handler's context retains the call.
func (c *batchCall) release() { c.batch = nil }

// holdOtherKeys holds the keys after the first, which the scope holds already.
func (c *batchCall) holdOtherKeys() error {
	for _, event := range c.events[1:] {
		key := c.batch.keyOf(event)
		if !c.scope.Hold(c.plugin.scopeKey(key)) {
			return reentrantError(key)
		}
	}
	return nil
}

// Handle implements delivery.Scope.
func (c *batchCall) Handle(tx store.Tx, events []int) error {
	fresh := make([]Event, len(events))
	for i, event := range events {
		fresh[i] = c.batch.events[event]
	}
	c.scope.MultipleEvents = len(fresh) > 1
	_, err := c.runHandler(c.ctx, tx, func(tx *gorm.DB) error {
		c.report.HandlerRan = true
		err := c.batch.handler(tx, fresh)
		if err != nil {
			c.report.HandlerErr = err
			c.report.TransientErr = TransientError(tx.Statement.Context, err)
		}
		return err
	})
	return err
}

// Report implements delivery.Scope.
func (c *batchCall) Report() delivery.ScopeReport {
	report := c.report
	report.Joined = c.joined()
	parentDoomed := c.joined() && c.scope.Parent.Transaction().RollbackCause() != nil
	report.CallerTxLost = c.leaveFailed || parentDoomed
	report.RollbackOnly = c.scope.Standalone.RollbackCause() != nil
	return report
}
