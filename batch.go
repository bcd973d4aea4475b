package idempotency

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"gorm.io/gorm"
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
// that have not been processed yet. There is always one result per event, in input order. The error is nil if every
// event succeeded. Pass each result's error to [Decide].
//
// Events are processed in input order, in transactions of up to 500. If an event fails or is in flight, the batch
// continues with later events, unless you pass [WithStrictOrder]. In-flight events are retried after the others, until
// the wait (Config.Wait) expires.
//
// If fc fails, its transaction is rolled back and each half of its events is retried separately, until the failing
// events are isolated. A lock timeout on one event's row is handled the same way. fc must therefore accept any subset
// of the events, and use [AfterCommit] for external side effects. If the first events all time out or need a missing
// table, DoBatch tries a sample of the others and rolls it back. If the whole sample fails too, the rest of those 500
// events fail without being tried.
//
// After a deadlock, a serialization failure or a lost connection, the transaction is retried before any later event,
// for up to the duration of the wait. If it still fails, or the outcome of its commit is unknown, or the database is
// unreachable or blocks the claim, the batch stops: all remaining events fail with a [Retryable] error. The exception is
// an fc that loses its connection twice: its events are split in half as above, because a statement may exceed the
// server's size limit.
//
// Inside a transaction or another handler the call joins that transaction, as Do does, and ignores the wait. The
// options are those of Do. The events have no responses: [Respond] fails with [ErrAlreadyResponded].
func DoBatch(db *gorm.DB, source string, events []Event, fc func(tx *gorm.DB, fresh []Event) error, opts ...Option) ([]BatchResult, error) {
	b, err := newBatchRequest(db, source, events, fc, opts)
	if err != nil {
		return slices.Repeat([]BatchResult{{Err: err}}, len(events)), err
	}
	return b.run()
}

// WithStrictOrder makes [DoBatch] stop at the first event that fails or is in flight, so that no later event is
// processed before it. Use it for a partitioned log such as Kafka. [ErrSkip] does not stop the batch. The results are,
// in this order:
//
//  1. The events for which [Decide] returns [Ack]. A consumer may commit their offsets.
//  2. The event that stopped the batch, with its own error. That includes an invalid ID and a [Permanent] error.
//  3. All later events, with [ErrPostponed]. If they were in a transaction whose outcome is unknown, they have
//     [ErrOutcomeUnknown] instead.
//
// Call DoBatch again with the remaining events, after a backoff or after dead-lettering the first of them. The option
// has no effect on a single event.
func WithStrictOrder() Option {
	return Option{set: func(o *options) { o.strictOrder = true }}
}

// batchError returns the error of a whole batch. It wraps the first of the errors that have the highest severity.
func batchError(results []BatchResult) error {
	var cause error
	failed := 0
	postponed := 0
	anyUncommitted := false
	for _, result := range results {
		if result.Err == nil {
			anyUncommitted = anyUncommitted || (result.Provisional && !result.Replayed)
			continue
		}
		if errors.Is(result.Err, ErrPostponed) {
			postponed++
		} else {
			failed++
		}
		if cause == nil || severity(result.Err) > severity(cause) {
			cause = result.Err
		}
	}
	if cause == nil {
		return nil
	}
	if anyUncommitted && errors.Is(cause, ErrSkip) {
		// A caller that returns this error rolls back the other events, which must not be acknowledged then.
		cause = overruledError{error: cause}
	}
	if postponed > 0 {
		return fmt.Errorf("idempotency: %d of %d events failed and %d were postponed: %w", failed, len(results), postponed, cause)
	}
	return fmt.Errorf("idempotency: %d of %d events failed: %w", failed, len(results), cause)
}

// severity ranks the errors of a batch. ErrPostponed ranks low, because it is the consequence of another error.
func severity(err error) int {
	switch {
	case errors.Is(err, ErrSkip):
		return 0
	case errors.Is(err, ErrPostponed):
		return 1
	case !Retryable(err):
		return 2
	}
	return 3
}
