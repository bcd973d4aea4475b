package triage

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// MaxHeldBack is the number at which the count of Order.HoldsBack stops.
const MaxHeldBack = 100_000

// Order is a message's place among those with its ordering key. It is zero for a message without one.
type Order struct {
	// WaitsFor is the ID of the key's first message, if that is of another event. WaitsForDead reports that it is a dead letter.
	WaitsFor     string
	WaitsForDead bool

	// HoldsBack is the number of pending messages that follow this one.
	HoldsBack int64
}

// addOrder sets the Order of each message.
func (t Triage) addOrder(ctx context.Context, messages []Event) (err error) {
	for i, message := range messages {
		messages[i].Order, err = t.orderOf(ctx, message)
		if err != nil {
			return err
		}
	}
	return nil
}

func (t Triage) orderOf(ctx context.Context, message Event) (order Order, err error) {
	if message.OrderingKey == "" {
		return Order{}, nil
	}
	head, err := t.inbox.Head(ctx, t.pool, message.Sequence(), 1)
	if err != nil {
		return Order{}, err
	}
	first := head.First()
	hasLeftSequence := message.State == Dead && message.orderingPosition == 0
	if first.HoldsBack(message.Key.EventID) && !message.IsRunning() && !hasLeftSequence {
		order.WaitsFor = first.EventID
		order.WaitsForDead = first.IsDead
	}
	row := store.MessageSummary{Position: message.position(), OrderingKey: message.OrderingKey, OrderingPosition: message.orderingPosition}
	order.HoldsBack, err = t.CountHeldBack(ctx, row)
	return order, err
}

// CountHeldBack returns Order.HoldsBack for a row.
func (t Triage) CountHeldBack(ctx context.Context, row store.MessageSummary) (int64, error) {
	if row.OrderingPosition == 0 {
		return 0, nil
	}
	return t.inbox.CountHeldBack(ctx, t.pool, row, MaxHeldBack)
}

// HeldBackText returns HoldsBack as a phrase, such as "3 later messages".
func (o Order) HeldBackText() string {
	switch o.HoldsBack {
	case 1:
		return "1 later message"
	case MaxHeldBack:
		return "at least " + store.WithCommas(o.HoldsBack) + " later messages"
	}
	return store.WithCommas(o.HoldsBack) + " later messages"
}

// WaitsForKey returns the key of the event in WaitsFor.
func (e Event) WaitsForKey() store.Key { return store.Key{Source: e.Key.Source, EventID: e.WaitsFor} }

// HeldMessage returns a message of the event that waits for an earlier one.
func (r Record) HeldMessage() (Event, bool) {
	for _, message := range r.Messages {
		if message.WaitsFor != "" {
			return message, true
		}
	}
	return Event{}, false
}

// SortByPosition sorts the messages of an ordering key by source, and then in the order in which they would run.
func SortByPosition(messages []Event) {
	slices.SortStableFunc(messages, func(a, b Event) int {
		return cmp.Or(
			strings.Compare(a.Key.Source, b.Key.Source),
			cmp.Compare(a.orderingPosition, b.orderingPosition),
			strings.Compare(a.Key.EventID, b.Key.EventID),
		)
	})
}

// LacksOrderingKey reports that the message is a webhook whose ordering key could not be stored. If retried, it runs without order.
func (e Event) LacksOrderingKey() bool {
	return e.OrderingKey == "" && strings.HasPrefix(strings.TrimPrefix(e.Error, store.CancelPrefix), store.NoOrderingKeyPrefix)
}

// The reasons why [Triage.RetryLast] rejects an event.
var (
	ErrRunning    = errors.New("a worker is running it: try again when its attempt has ended")
	ErrNotOrdered = errors.New("it has no place among the messages of an ordering key")
	ErrNotFailed  = errors.New("it has not failed since it was added or retried")
)

// CheckRetryLast returns the reason why [Triage.RetryLast] would reject the event, or nil.
func (r Record) CheckRetryLast() error {
	hasFailed := func(message Event) bool {
		awaitsRetry := message.IsDue() && message.hasAllAttempts
		return message.orderingPosition != 0 && !message.FailedAt.IsZero() && !awaitsRetry
	}
	switch {
	case r.Has(Running):
		return ErrRunning
	case len(sequencesOf(r.Messages)) == 0:
		return ErrNotOrdered
	case !slices.ContainsFunc(r.Messages, hasFailed):
		return ErrNotFailed
	}
	return nil
}

// RetryLastFrees reports whether [Triage.RetryLast] would let the messages run that one of the event's messages holds back.
func (r Record) RetryLastFrees(message Event) bool {
	return message.Kind&Retryable != 0 && message.HoldsBack > 0 && r.CheckRetryLast() == nil
}

// RetryLast moves a failed event to the end of its sequence, and then calls [Triage.Retry]. The selection must have a Source
// and an EventID. All payloads of the event move together, because they share a position. If one of them needs
// options.Force and that is not set, or has become a dead letter since the count, nothing changes.
//
// A message that is due only needs to be moved, and is counted as Due. After an interruption, RetryLast can be called again.
func (t Triage) RetryLast(ctx context.Context, selection Selection, options RetryOptions) (Counts, error) {
	messages, err := t.messagesOf(ctx, store.Key{Source: selection.Source, EventID: selection.EventID})
	if err != nil {
		return Counts{}, err
	}
	if err := (Record{Messages: messages}).CheckRetryLast(); err != nil {
		return Counts{}, err
	}
	if slices.ContainsFunc(messages, selection.diedAfterCount) { // Another operator may have cancelled it.
		return Counts{}, nil
	}
	isSkipped := func(message Event) bool { return options.skipsAsExpired(selection, message) }
	found := SummaryOf(messages)
	if slices.ContainsFunc(messages, isSkipped) {
		return Counts{Expired: found.Expired}, nil
	}
	if options.Force { // Retry would do this too late, because the others run first.
		if err := t.forceSequences(ctx, messages); err != nil {
			return Counts{}, err
		}
	}
	if err := t.makeWay(ctx, messages, func() error { return t.moveLast(ctx, messages) }); err != nil {
		return Counts{}, err
	}

	// A later failure does not exclude the event, because it keeps failing until it is moved.
	done, err := t.Retry(ctx, Selection{Kinds: Retryable, Source: selection.Source, EventID: selection.EventID}, options)
	if err == nil {
		done.Due = max(found.Total()-done.Reached(), 0)
	}
	return done, err
}

// moveLast moves the messages of one event.
func (t Triage) moveLast(ctx context.Context, messages []Event) error {
	for _, sequence := range sequencesOf(messages) {
		moved, err := t.inbox.MoveLast(ctx, t.pool, sequence, messages[0].Key.EventID)
		if err != nil {
			return err
		}
		if moved < int64(len(eventIDsIn(sequence, messages))) {
			return ErrRunning
		}
	}
	return nil
}

const (
	// fallbackHold is how soon a sequence continues if an operator's process is killed or loses the database.
	fallbackHold = time.Minute

	// resumeGrace is how long an interrupted action continues to resume its sequences.
	resumeGrace = 5 * time.Second
)

// makeWay calls remove, which takes messages from their places, and resumes the messages that they have held back. Like a
// worker, it shortens those holds first, because repeating an interrupted action would not find the sequences again.
func (t Triage) makeWay(ctx context.Context, messages []Event, remove func() error) error {
	sequences := sequencesOf(messages)
	for _, sequence := range sequences {
		if err := t.shortenHoldAfter(ctx, sequence, eventIDsIn(sequence, messages)); err != nil {
			return err
		}
	}
	err := remove() // It may have committed in spite of an error.
	finishing := grace.New(ctx, resumeGrace)
	defer finishing.End()
	return cmp.Or(err, t.resumeSequences(finishing, sequences))
}

// shortenHoldAfter shortens the hold of the message that is first once some rows are gone. leaving has their event IDs.
func (t Triage) shortenHoldAfter(ctx context.Context, sequence store.Sequence, leaving []string) error {
	head, err := t.inbox.Head(ctx, t.pool, sequence, len(leaving)+1)
	if err != nil {
		return err
	}
	next := slices.DeleteFunc(head, func(m store.OrderedMessage) bool { return slices.Contains(leaving, m.EventID) }).First()
	if !next.IsHeld {
		return nil
	}
	return t.inbox.ShortenHold(ctx, t.pool, store.Key{Source: sequence.Source, EventID: next.EventID}, fallbackHold)
}

// resumeSequences makes the first message of each sequence due, if it is held.
func (t Triage) resumeSequences(ctx context.Context, sequences []store.Sequence) error {
	for _, sequence := range sequences {
		head, err := t.inbox.Head(ctx, t.pool, sequence, 1)
		if first := head.First(); err == nil && first.IsHeld {
			err = t.inbox.Resume(ctx, t.pool, store.Key{Source: sequence.Source, EventID: first.EventID}, time.Time{})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// forceSequences extends a forced retry to the messages that are held back. If they have expired too, each would otherwise
// become a dead letter in its turn, and stop the key again.
func (t Triage) forceSequences(ctx context.Context, messages []Event) error {
	for _, sequence := range sequencesOf(messages) {
		if err := t.inbox.ForceSequence(ctx, t.pool, sequence); err != nil {
			return err
		}
	}
	return nil
}

// sequencesOf returns each sequence in which one of the messages has a position.
func sequencesOf(messages []Event) []store.Sequence {
	var sequences []store.Sequence
	for _, message := range messages {
		if message.orderingPosition != 0 && !slices.Contains(sequences, message.Sequence()) {
			sequences = append(sequences, message.Sequence())
		}
	}
	return sequences
}

// eventIDsIn returns an event ID for each of the messages that has a position in a sequence.
func eventIDsIn(sequence store.Sequence, messages []Event) []string {
	var ids []string
	for _, message := range messages {
		if message.orderingPosition != 0 && message.Sequence() == sequence {
			ids = append(ids, message.Key.EventID)
		}
	}
	return ids
}

// Sequence identifies the messages that have the same source and ordering key.
func (e Event) Sequence() store.Sequence {
	return store.Sequence{Source: e.Key.Source, OrderingKey: e.OrderingKey}
}
