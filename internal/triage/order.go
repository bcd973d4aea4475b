package triage

import (
	"context"
	"slices"
	"strings"
	"time"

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
	first, err := t.inbox.First(ctx, t.pool, message.sequence())
	if err != nil {
		return Order{}, err
	}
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

// LacksOrderingKey reports that the message is a webhook whose ordering key could not be stored. A retry runs it without order.
func (e Event) LacksOrderingKey() bool {
	return e.OrderingKey == "" && strings.HasPrefix(strings.TrimPrefix(e.Error, store.CancelPrefix), store.NoOrderingKeyPrefix)
}

// resumeSequences lets the messages continue that some deleted dead letters have held back.
func (t Triage) resumeSequences(ctx context.Context, letters []Event) error {
	for _, sequence := range sequencesOf(letters) {
		first, err := t.inbox.First(ctx, t.pool, sequence)
		if first.IsHeld {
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
		if message.orderingPosition != 0 && !slices.Contains(sequences, message.sequence()) {
			sequences = append(sequences, message.sequence())
		}
	}
	return sequences
}

func (e Event) sequence() store.Sequence {
	return store.Sequence{Source: e.Key.Source, OrderingKey: e.OrderingKey}
}
