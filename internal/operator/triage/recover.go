package triage

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// DefaultRate is the RetryOptions.Rate of the CLI and the web UI. Four workers keep up with it if a handler takes 40 ms.
const DefaultRate = 100

// ErrMoreThanCounted is returned by [Triage.CheckCount].
var ErrMoreThanCounted = errors.New("more events match now than were counted")

// CheckCount returns ErrMoreThanCounted if a confirmed selection covers more dead letters and failures than the operator was
// shown. A selection describes its events only by their times, so it could also cover those of another database.
//
// Pending messages are not checked. Their number keeps changing, so an action on a busy inbox would rarely pass.
func (t Triage) CheckCount(ctx context.Context, confirmed Selection, shown int64) error {
	letters, err := t.existingDeadLetters(ctx, confirmed)
	if err != nil {
		return err
	}
	var count int64
	for _, err := range only(concat(letters, t.countedFailures(ctx, confirmed)), confirmed.matchesRest) {
		if err != nil {
			return err
		}
		count++
		if count > shown {
			return ErrMoreThanCounted
		}
	}
	return nil
}

// HasCountedEvent reports whether the database has an event from which a confirmed selection has taken its times. Another
// database would need an event with the same timestamp.
func (t Triage) HasCountedEvent(ctx context.Context, confirmed Selection) (bool, error) {
	for event, err := range concat(t.newestFirst(ctx, confirmed, Cursor{}), t.pending(ctx, confirmed)) {
		if err != nil {
			return false, err
		}
		if confirmed.isBoundedBy(event) {
			return true, nil
		}
	}
	return false, nil
}

// RetryOptions are the options of [Triage.Retry].
type RetryOptions struct {
	// Force includes the messages whose keys may have expired. In a confirmed selection, it omits those that expired
	// after the count, because the operator has not checked them.
	Force bool

	// Rate is how many messages become due per second. Workers take a source's messages in the order in which they are due,
	// so a new one waits for those that they have not kept up with. Zero means no limit.
	Rate int

	// Progress is called after each batch, unless it is nil.
	Progress func(Counts)
}

// RetryKinds returns the kinds of messages to select for a retry of this one event. A bulk retry selects only Retryable.
func (r Record) RetryKinds(options RetryOptions) Kinds {
	kinds := Retryable
	if options.Force {
		kinds |= Running
	}
	if _, hasPredecessor := r.HeldMessage(); !hasPredecessor { // A killed worker may not have resumed the key.
		kinds |= Held
	}
	return kinds
}

// Spread returns how long after the start of a retry the last of its messages is due.
func Spread(count int64, rate int) time.Duration {
	if rate <= 0 || count <= 0 {
		return 0
	}
	return time.Duration((count-1)/int64(rate)) * time.Second
}

// Retry gives the selected dead letters and waiting messages all of their attempts again, the oldest first. It runs no
// handler, and does not wait for one. It returns what it has changed, also with an error. In that result, Expired is the
// number of messages that it has skipped.
//
// If the selection includes running messages, Retry ends their reservations. It never changes the order of messages. With
// options.Force, it also forces the pending messages that have the ordering key of a selected one.
//
// Unless the selection has an EventID, Retry omits a dead letter that lacks the ordering key of its event's redelivery.
//
// Retry only reschedules rows. The event's key keeps a concurrent retry or redelivery from having a second effect.
func (t Triage) Retry(ctx context.Context, selection Selection, options RetryOptions) (Counts, error) {
	selection.Kinds &^= Due
	letters, err := t.existingDeadLetters(ctx, selection)
	if err != nil {
		return Counts{}, err
	}

	// A retried message may move to a page that is still to be read, where it is recognized by having all of its attempts.
	// The messages of an earlier retry must therefore lose that mark first.
	counted := only(t.pending(ctx, selection), func(message Event) bool { return !selection.failedAfterCount(message) })
	retriedEarlier := only(counted, func(message Event) bool { return message.hasAllAttempts })
	preparation := batcher{Triage: t, selection: selection, size: store.MaxBatchSize}
	err = preparation.run(ctx, retriedEarlier, func(batch []Event) (int64, error) { return t.inbox.AllowRetry(ctx, t.pool, batchOf(batch)) })
	if err != nil {
		return Counts{}, err
	}

	b := batcher{Triage: t, selection: selection, size: store.MaxBatchSize, progress: options.Progress}
	if options.Rate > 0 {
		b.size = min(b.size, options.Rate)
	}
	began := time.Now()
	retry := func(messages []Event) (int64, error) {
		batch := batchOf(messages)
		for _, message := range messages {
			if options.skipsAsExpired(selection, message) {
				b.done.Expired++
				continue
			}
			if message.Expired {
				batch.ExpiredBy = later(batch.ExpiredBy, message.SafeUntil)
			}
			if message.LacksOrderingKey() {
				b.done.Unordered++
			}
		}
		if options.Force { // This comes first, because workers may reach those messages immediately after the retry.
			if err := t.forceSequences(ctx, messages); err != nil {
				return 0, err
			}
		}
		delay := Spread(b.done.Total()+1, options.Rate) - time.Since(began)
		return t.inbox.Retry(ctx, t.pool, batch, max(delay, 0))
	}

	notYetRetried := only(counted, func(message Event) bool { return !message.hasAllAttempts })
	err = b.run(ctx, concat(t.withoutRedelivered(ctx, selection, letters), notYetRetried), retry)
	return b.done, err
}

// SkippedOf returns what a retry of the counted messages is expected to leave unchanged.
func (o RetryOptions) SkippedOf(counted Summary) Counts {
	if o.Force {
		return Counts{}
	}
	return Counts{Expired: counted.Expired}
}

// skipsAsExpired reports whether a retry leaves a message unchanged, because its key may have expired.
func (o RetryOptions) skipsAsExpired(selection Selection, message Event) bool {
	isForced := o.Force && !selection.expiredAfterCount(message)
	return message.Expired && !isForced
}

// CancelOptions are the options of [Triage.Cancel].
type CancelOptions struct {
	// Force includes running messages. Such an attempt may still succeed, but no other follows it.
	Force bool

	// Limit is the most messages to cancel, or zero for no limit. A dead letter that was retried after the count, and has
	// failed again, can look like a counted message.
	Limit int64

	// Progress is called after each batch, unless it is nil.
	Progress func(Counts)
}

// Cancellation is the result of [Triage.Cancel].
type Cancellation struct {
	// Cancelled includes Forced, the number of messages that were running.
	Cancelled int64
	Forced    int64

	// Began is the server's time before the first change. It is zero if no message was selected.
	Began time.Time

	// Remaining has the messages that match and are still pending: those that a worker had reserved, and those that were
	// not counted. It is empty after an error.
	Remaining Summary
}

// Cancel turns the selected pending messages into dead letters, beginning with those that are due first. It returns what it
// has changed, also with an error.
//
// Cancel and a worker's reservation each check and change a row in one statement, so only one of them gets the message.
func (t Triage) Cancel(ctx context.Context, selection Selection, options CancelOptions) (Cancellation, error) {
	if selection.Kinds&AllPending == 0 {
		return Cancellation{}, nil
	}
	selection.Kinds = AllPending // A message may have become due, or ended an attempt, since the count.
	counted := only(t.pending(ctx, selection), func(message Event) bool {
		mayHaveNewError := selection.UsesError() && selection.failedAfterCount(message)
		isReserved := message.IsRunning() && !options.Force
		wasNotPending := selection.receivedAfterCount(message) || selection.precedesCount(message)
		return !isReserved && !mayHaveNewError && !wasNotPending
	})
	if options.Limit > 0 {
		counted = atMost(options.Limit, only(counted, selection.matchesRest))
	}
	b := batcher{Triage: t, selection: selection, size: store.MaxBatchSize, progress: options.Progress}
	var began time.Time
	err := b.run(ctx, counted, func(messages []Event) (int64, error) {
		began = cmp.Or(began, messages[0].readAt)
		batch := batchOf(messages)
		if !selection.UsesError() { // Another failure must not let a message escape.
			batch.FailedBy = farFuture
		}
		return t.inbox.Cancel(ctx, t.pool, batch)
	})
	result := Cancellation{Cancelled: b.done.Total(), Forced: b.done.Running, Began: began}
	if err == nil {
		result.Remaining, err = t.Count(ctx, selection, nil)
	}
	return result, err
}

// Discard deletes the selected dead letters and failures. It stores no key, so a later delivery of such an event is
// processed. The messages that a dead letter has held back become due. It calls progress after each batch, unless that is nil.
// It returns what it has deleted, also with an error.
func (t Triage) Discard(ctx context.Context, selection Selection, progress func(Counts)) (Counts, error) {
	letters, err := t.existingDeadLetters(ctx, selection)
	if err != nil {
		return Counts{}, err
	}
	b := batcher{Triage: t, selection: selection, size: store.MaxBatchSize, progress: progress}
	err = b.run(ctx, letters, func(batch []Event) (discarded int64, err error) {
		err = t.makeWay(ctx, batch, func() error {
			discarded, err = t.inbox.Discard(ctx, t.pool, batchOf(batch))
			return err
		})
		return discarded, err
	})
	if err == nil {
		dismiss := func(batch []Event) (int64, error) { return t.Admin.DeleteFailures(ctx, failuresOf(batch)) }
		err = b.run(ctx, t.countedFailures(ctx, selection), dismiss)
	}
	return b.done, err
}

// countedFailures returns the selected failures, except those that are newer than the count.
func (t Triage) countedFailures(ctx context.Context, selection Selection) events {
	if selection.Kinds&Failures == 0 {
		return noEvents
	}
	return t.failures(ctx, selection.upTo(selection.Counted.Failure), Cursor{})
}

// existingDeadLetters returns the dead letters that exist now, oldest first. The sequence ends even if workers keep turning
// retried messages into dead letters again.
func (t Triage) existingDeadLetters(ctx context.Context, selection Selection) (events, error) {
	if selection.Kinds&DeadLetters == 0 {
		return noEvents, nil
	}
	selection = selection.upTo(selection.Counted.DeadLetter)
	newest, err := t.inbox.DeadLetters(ctx, t.pool, selection.scope(), store.NewestFirst, store.Position{}, 1)
	if err != nil || len(newest) == 0 {
		return noEvents, err
	}
	return t.deadLetters(ctx, selection.upTo(newest[0].FailedAt), store.OldestFirst, Cursor{}), nil
}

// batcher applies a change to the events of a selection, with one transaction per batch.
type batcher struct {
	Triage

	selection Selection
	size      int
	progress  func(Counts)
	done      Counts
}

// run passes the matching events of a sequence to change, in batches of one kind. It counts held messages as waiting.
func (b *batcher) run(ctx context.Context, sequence events, change func([]Event) (int64, error)) error {
	batch := make([]Event, 0, b.size)
	for event, err := range sequence {
		if err != nil {
			return err
		}
		if b.selection.omits(event) {
			b.done.Omitted++
		}
		if !b.selection.matchesRest(event) {
			continue
		}
		if event.IsHeld() { // These kinds alternate, which would end each batch early.
			event.Kind = Waiting
		}
		isOtherKind := len(batch) > 0 && batch[0].Kind != event.Kind
		if len(batch) == b.size || isOtherKind {
			took, err := b.apply(batch, change)
			if err == nil {
				err = b.yieldWriteLock(ctx, took)
			}
			if err != nil {
				return err
			}
			batch = batch[:0]
		}
		batch = append(batch, event)
	}
	if len(batch) == 0 {
		return nil
	}
	_, err := b.apply(batch, change)
	return err
}

func (b *batcher) apply(batch []Event, change func([]Event) (int64, error)) (took time.Duration, err error) {
	began := time.Now()
	changed, err := change(batch)
	b.done = b.done.plus(batch[0].Kind, changed)
	if b.progress != nil {
		b.progress(b.done)
	}
	return time.Since(began), err
}

// yieldWriteLock leaves a database with a single write lock to deliveries, for as long as the last batch has taken. They
// poll for that lock, and would rarely find it free otherwise.
func (b *batcher) yieldWriteLock(ctx context.Context, duration time.Duration) error {
	if b.keys.HasRowLocks() {
		return ctx.Err()
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(duration):
		return nil
	}
}

func batchOf(messages []Event) store.Batch {
	var batch store.Batch
	for _, message := range messages {
		batch.Messages = append(batch.Messages, message.messageID())
		batch.FailedBy = later(batch.FailedBy, message.FailedAt)
		if message.IsRunning() {
			batch.ReservedUntil = later(batch.ReservedUntil, message.NextAttempt)
		}
	}
	return batch
}

func failuresOf(batch []Event) []store.Failure {
	failures := make([]store.Failure, len(batch))
	for i, event := range batch {
		failures[i] = store.Failure{Key: event.Key, Times: event.Attempts, Last: event.FailedAt}
	}
	return failures
}
