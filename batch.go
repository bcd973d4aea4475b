package idempotency

import (
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Event is one event of a batch.
type Event struct {
	ID   string
	Body []byte // Only its digest is stored. It may be nil.
}

// BatchResult is the outcome of one event of a batch. If Err is nil, the event has been processed exactly once.
type BatchResult struct {
	Replayed    bool      // It duplicates an earlier delivery, or an earlier event of this batch.
	Provisional bool      // The call joined a transaction: nothing is durable until that commits.
	ClaimedAt   time.Time // When the successful delivery claimed the key, by the database's clock, in UTC.
	Err         error     // See [Do].
}

// DoBatch is [Do] for many events of one source, such as the messages of one poll of a queue. fc receives the events
// that have not been processed yet. There is always one result per event, in input order. The error is nil if no result
// has one.
//
// Events are processed in input order, in transactions of up to 500. Later events overtake an event that fails, and one
// that another delivery holds. A held event is retried after the others, until the wait is over.
//
// If fc fails, its transaction is rolled back and each half of its events is retried separately, until the failing
// events are isolated. That includes a lock timeout on one event's row. So fc must accept any subset of the events, and
// leave external side effects to [AfterCommit]. If the first events all time out or need a missing table, fc is called
// for a sample of the others, and rolled back. If the whole sample fails too, so does the rest of those 500 events.
//
// After a deadlock, a serialization failure or a lost connection, the transaction is retried before any later event, for
// as long as the wait. If it still fails, or the outcome of its commit is unknown, or the database is unreachable, the
// batch stops: all remaining events fail with a [Retryable] error. But if fc loses its connection twice, its events are
// bisected, because a statement may exceed the server's size limit.
//
// Inside a transaction or another handler the call joins that transaction, as Do does, and never waits. The options are
// those of Do. The events have no responses: [Respond] fails with [ErrAlreadyResponded].
func DoBatch(db *gorm.DB, source string, events []Event, fc func(tx *gorm.DB, fresh []Event) error, opts ...Option) ([]BatchResult, error) {
	results := make([]BatchResult, len(events))
	c, err := newCall(db, source, "of a batch", nil, opts)
	if err == nil && fc == nil {
		err = store.Unsupported("a nil handler")
	}
	if err == nil && c.options.before != nil {
		err = store.Unsupported("WithBefore for a batch; call Do for each event")
	}
	if err != nil {
		for i := range results {
			results[i].Err = err
		}
		return results, err
	}
	b := &batch{
		source: source, events: events, opts: opts, handler: fc, call: c,
		results: results, progress: make([]eventProgress, len(events)),
	}
	for i, event := range events {
		b.digests = c.options.digest.appendStored(b.digests, event.Body)
		results[i].Err = errAbandoned // Reported if the handler panics.
	}
	keys := b.groupByID()
	defer b.report(keys)
	b.run(keys)
	return results, b.failure()
}

// batch is one call of DoBatch. batch_schedule.go decides which events share a transaction, and batch_attempt.go runs
// that transaction.
type batch struct {
	source  string
	events  []Event
	opts    []Option
	handler func(tx *gorm.DB, fresh []Event) error
	digests []byte // One per event, concatenated. All have the same length.

	call     *call      // The latest attempt's call. All share the handle, context, options and start time.
	held     []batchKey // Keys that other deliveries held during the current pass.
	results  []BatchResult
	progress []eventProgress
}

// eventProgress is what the batch knows about an event besides its result.
type eventProgress struct {
	outcome delivery.Outcome
	waited  time.Duration // For another delivery that held its key.

	// interruption is the error of an earlier attempt whose transaction may still hold the key on the server.
	interruption error
	// lostConnection reports that the handler has lost its connection in an earlier attempt.
	lostConnection bool
}

// batchKey is an event ID and the positions of the events that have it, in ascending order.
type batchKey struct {
	id     string
	events []int
}

// groupByID returns the keys in order of first occurrence. It fails events with an invalid ID.
func (b *batch) groupByID() []batchKey {
	keys := make([]batchKey, 0, len(b.events))
	indexes := make(map[string]int, len(b.events))
	positions := make([]int, len(b.events)) // Saves an allocation per key.
	for i, event := range b.events {
		if index, duplicate := indexes[event.ID]; duplicate {
			keys[index].events = append(keys[index].events, i)
			continue
		}
		positions[i] = i
		key := batchKey{id: event.ID, events: positions[i : i+1 : i+1]}
		if err := validateKey(b.key(key)); err != nil {
			b.fail(err, key)
			continue
		}
		indexes[event.ID] = len(keys)
		keys = append(keys, key)
	}
	return keys
}

func (b *batch) key(key batchKey) store.Key { return store.Key{Source: b.source, EventID: key.id} }

func (b *batch) digest(event int) []byte {
	size := len(b.digests) / len(b.events)
	return b.digests[event*size : (event+1)*size]
}

func (b *batch) setResult(event int, outcome delivery.Outcome, result BatchResult) {
	b.results[event] = result
	b.progress[event].outcome = outcome
}

func (b *batch) fail(err error, keys ...batchKey) {
	for _, key := range keys {
		for _, i := range key.events {
			b.setResult(i, delivery.Failed, BatchResult{Err: err})
		}
	}
}

// report passes each event to Config.Observe, and each failed key to the failures table.
func (b *batch) report(keys []batchKey) {
	c := b.call
	c.tx = nil // The last attempt's claim says nothing about the other keys.
	for i, result := range b.results {
		c.plugin.observe(c.ctx, c.db, Observation{
			Kind: b.kind(i), Source: b.source, EventID: b.events[i].ID,
			Duration: time.Since(c.Began), Waited: b.progress[i].waited, Provisional: c.joined(), Err: result.Err,
		})
	}
	for _, key := range keys {
		for _, i := range key.events {
			if err := b.results[i].Err; err != nil {
				c.recordFailure(b.key(key), b.progress[i].outcome, err)
				break
			}
		}
	}
	c.flushFailures()
}

func (b *batch) kind(event int) Kind {
	switch err := b.results[event].Err; {
	case errors.Is(err, ErrOutcomeUnknown):
		return OutcomeUnknown
	case errors.Is(err, ErrSkip):
		return Declined
	}
	return kinds[b.progress[event].outcome]
}

// failure returns the error of the whole batch. It prefers the error of a retryable event.
func (b *batch) failure() error {
	var failure error
	failed := 0
	for _, result := range b.results {
		if result.Err == nil {
			continue
		}
		failed++
		if failure == nil || !Retryable(failure) && Retryable(result.Err) {
			failure = result.Err
		}
	}
	if failure == nil {
		return nil
	}
	return fmt.Errorf("idempotency: %d of %d events failed: %w", failed, len(b.events), failure)
}
