package idempotency

import (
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
	b, err := newBatchRequest(db, source, events, fc, opts)
	if err != nil {
		return slices.Repeat([]BatchResult{{Err: err}}, len(events)), err
	}
	results := b.run()
	return results, batchError(results)
}

// batchError returns the error of a whole batch. It wraps the first retryable error, or else the first error.
func batchError(results []BatchResult) error {
	var cause error
	failed := 0
	for _, result := range results {
		if result.Err == nil {
			continue
		}
		failed++
		firstRetryable := !Retryable(cause) && Retryable(result.Err)
		if cause == nil || firstRetryable {
			cause = result.Err
		}
	}
	if cause == nil {
		return nil
	}
	return fmt.Errorf("idempotency: %d of %d events failed: %w", failed, len(results), cause)
}
