package triage

import (
	"context"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A redelivery with a different body is another row, so it does not replace a dead letter that lacks its ordering key.
// Retrying that dead letter would run the event ahead of the redelivery's position. A bulk retry therefore omits it, even
// if the redelivery is a dead letter too, or is not selected.
//
// The event is not lost. Processing the redelivery deletes the dead letter if it is a duplicate, and discarding the
// redelivery makes it retryable again. A retry by event ID always includes it, because its payload may be the only one
// that works.

// RecountForRetry returns a summary without the dead letters that [Triage.Retry] omits, and with their number in
// Redelivered. It is separate from the count because it needs a query for each dead letter that lacks its ordering key.
// A partial summary confirms nothing, and is returned unchanged.
func (t Triage) RecountForRetry(ctx context.Context, counted Summary) (Summary, error) {
	if counted.Unordered == 0 || counted.Partial {
		return counted, nil
	}
	selection := counted.Confirmed
	selection.Counted = Newest{}

	s := newSummarizer(selection)
	s.Omitted = counted.Omitted
	for message, err := range concat(t.newestFirst(ctx, selection, Cursor{}), withoutRepeats(t.pending(ctx, selection))) {
		if err != nil {
			return Summary{}, err
		}
		isOmitted, err := t.yieldsToRedelivery(ctx, selection, message)
		switch {
		case err != nil:
			return Summary{}, err
		case isOmitted:
			s.Redelivered++
		case selection.matchesRest(message):
			s.add(message)
		}
	}
	return s.result(), nil
}

// withoutRedelivered omits the dead letters that yield to a redelivery.
func (t Triage) withoutRedelivered(ctx context.Context, selection Selection, letters events) events {
	return func(yield func(Event, error) bool) {
		for letter, err := range letters {
			var isOmitted bool
			if err == nil {
				isOmitted, err = t.yieldsToRedelivery(ctx, selection, letter)
			}
			if err != nil {
				yield(Event{}, err)
				return
			}
			if !isOmitted && !yield(letter, nil) {
				return
			}
		}
	}
}

// yieldsToRedelivery reports whether a retry omits a message that its selection matches.
func (t Triage) yieldsToRedelivery(ctx context.Context, selection Selection, message Event) (bool, error) {
	isBulk := selection.EventID == ""
	isUnorderedLetter := message.State == Dead && message.LacksOrderingKey()
	if !isBulk || !isUnorderedLetter || !selection.matchesRest(message) {
		return false, nil
	}
	// FindMessages would report an unreadable inbox as an event without a redelivery.
	rows, err := t.inbox.Find(ctx, t.pool, message.Key, MaxMessagesOfEvent)
	isOrderedDelivery := func(row store.MessageSummary) bool { return row.Key == message.Key && row.OrderingPosition != 0 }
	return slices.ContainsFunc(rows, isOrderedDelivery), err
}
