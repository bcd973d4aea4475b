package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Filter selects dead letters. An empty Source or ID matches any, so the zero Filter selects all of them. Both are
// compared exactly with those of a [DeadLetter]. For a webhook, ID is therefore Event.ID, and not Event.ProviderID.
type Filter struct {
	Source string
	ID     string

	// Force makes [Inbox.Retry] include the dead letters for which it would return [ErrExpired].
	Force bool
}

// selection validates the filter, and converts it for the store.
func (f Filter) selection() (store.Selection, error) {
	err := idempotency.ValidateKey(cmp.Or(f.Source, anyKeyPart), cmp.Or(f.ID, anyKeyPart))
	return store.Selection{Source: f.Source, EventID: f.ID}, err
}

// DeadLetter is a message that is no longer retried. It is kept until it is retried or discarded, is added again, or the
// inbox processes another delivery of its event. The Attempt and Age of its Message are zero.
type DeadLetter struct {
	Message

	// Attempts is the number of attempts that counted.
	Attempts int

	// LastError is the text of the last attempt's error, or the value and stack of its panic, up to 4 kB. It may quote the
	// payload.
	LastError string

	// ReceivedAt is when the message was first added, by the database's clock.
	ReceivedAt time.Time
}

// DeadLetters returns up to limit dead letters with their payloads, oldest first. limit must be positive. Like Retry, Discard
// and Stats, it needs no handlers, and never joins a transaction.
func (in *Inbox) DeadLetters(ctx context.Context, filter Filter, limit int) ([]DeadLetter, error) {
	selection, err := filter.selection()
	if err != nil {
		return nil, err
	}
	if limit <= 0 {
		return nil, &idempotency.ConfigError{Field: "the limit of DeadLetters", Reason: fmt.Sprintf("must be positive, got %d", limit)}
	}
	rows, err := in.messages.DeadLetters(ctx, in.executor(), selection, limit)
	if err != nil {
		return nil, store.WithContextError(ctx, err)
	}
	letters := make([]DeadLetter, len(rows))
	for i, row := range rows {
		letters[i] = DeadLetter{
			Message:    Message{Source: row.Source, ID: row.EventID, Header: decodeHeader(row.Header), Body: row.Body},
			Attempts:   row.Attempts,
			LastError:  row.LastError,
			ReceivedAt: row.ReceivedAt,
		}
	}
	return letters, nil
}

// ErrExpired means that [Inbox.Retry] has skipped dead letters that are older than the retention of their keys. If such an
// event has been processed in another way, its key may be gone, and a retry would process it again.
var ErrExpired = errors.New("inbox: the keys of some dead letters may have expired")

// Retry makes dead letters pending again, with all of their attempts, and returns their number.
//
// It skips those whose keys may have expired, unless filter.Force is set. It then returns [ErrExpired] together with the
// number of the others.
//
// Retry works in batches of about 1,000, each in its own transaction. After an error, the number is that of the completed
// batches, and Retry can be called again.
func (in *Inbox) Retry(ctx context.Context, filter Filter) (int64, error) {
	selection, err := filter.selection()
	if err != nil {
		return 0, err
	}
	defer in.wakeups.wake()
	if filter.Force {
		return in.inBatches(ctx, selection, in.messages.ForceRetry)
	}
	retried, err := in.inBatches(ctx, selection, in.messages.Retry)
	if err != nil {
		return retried, err
	}
	skipped, err := in.messages.CountExpired(ctx, in.executor(), selection)
	if err != nil || skipped == 0 {
		return retried, store.WithContextError(ctx, err)
	}
	return retried, fmt.Errorf("%w: retried %d and skipped %d; check that those events were never processed, and set Filter.Force",
		ErrExpired, retried, skipped)
}

// Discard deletes dead letters with their payloads, and returns their number. It stores no key, so a later delivery of such
// an event is processed. It works in batches, like [Inbox.Retry].
func (in *Inbox) Discard(ctx context.Context, filter Filter) (int64, error) {
	selection, err := filter.selection()
	if err != nil {
		return 0, err
	}
	return in.inBatches(ctx, selection, in.messages.Discard)
}

// batchSize keeps an operator's transaction short. Dead letters with the same time of receipt can make a batch larger.
const batchSize = 1000

// inBatches applies change to consecutive parts of a selection, and returns the sum of its results. It visits each dead
// letter once, even if workers are turning retried messages into dead letters again.
func (in *Inbox) inBatches(ctx context.Context, selection store.Selection, change func(context.Context, store.Executor, store.Selection) (int64, error)) (int64, error) {
	var total int64
	for {
		end, err := in.messages.BatchEnd(ctx, in.executor(), selection, batchSize)
		if err != nil {
			return total, store.WithContextError(ctx, err)
		}
		batch := selection
		batch.Until = end
		changed, err := change(ctx, in.executor(), batch)
		total += changed
		isLast := end.IsZero()
		if err != nil || isLast {
			return total, store.WithContextError(ctx, err)
		}
		selection.After = end
	}
}

// Stats describes the inbox's backlog. After the 200, a provider no longer reports failures, so alert on Dead and Oldest.
type Stats struct {
	// Pending is the number of messages that are due, running or waiting for a retry.
	Pending int64

	// Dead is the number of dead letters.
	Dead int64

	// Unhandled is the number of pending messages whose source has no handler in this Inbox.
	Unhandled int64

	// Oldest is the age of the oldest pending message, or zero if there is none.
	Oldest time.Duration
}

// Stats counts the messages of all processes. It reads the whole table.
func (in *Inbox) Stats(ctx context.Context) (Stats, error) {
	backlog, err := in.messages.Backlog(ctx, in.executor())
	if err != nil {
		return Stats{}, store.WithContextError(ctx, err)
	}
	var stats Stats
	for _, source := range backlog {
		stats.Pending += source.Pending
		stats.Dead += source.Dead
		stats.Oldest = max(stats.Oldest, source.Oldest)
		if in.processorOf(source.Source) == nil {
			stats.Unhandled += source.Pending
		}
	}
	return stats, nil
}
