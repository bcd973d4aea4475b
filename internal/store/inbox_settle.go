package store

import (
	"context"
	"fmt"
)

// Events is from 1 to MaxBatch events of a source.
type Events struct {
	Source string
	IDs    []string
}

// Settler has the statements of [DeleteSettled]. They run in the transaction of their executor.
type Settler interface {
	// OrderingKeysOf returns the distinct ordering keys of the events' messages. Those without one add "".
	OrderingKeysOf(ctx context.Context, e Executor, events Events) ([]string, error)

	// DeleteUnreserved deletes the events' messages, except those whose reservation has not ended.
	DeleteUnreserved(ctx context.Context, e Executor, events Events) error

	// FirstOf returns the ID of a sequence's first event, or "".
	FirstOf(ctx context.Context, e Executor, sequence Sequence) (string, error)

	// MakeDue sets the RunAt of an event's held messages to now. It does so for the due ones too, so that a worker that still
	// sees the deleted predecessor cannot hold them.
	MakeDue(ctx context.Context, e Executor, key Key) error
}

// errMessageRunning is needed because a worker's external call does not hold the event's key.
var errMessageRunning = fmt.Errorf("%w: a worker has started the event's message; if that worker was killed, cancel the message with --force",
	ErrInFlight)

// DeleteSettled deletes the messages of events, and resumes those that they have held back. It returns [ErrInFlight] if one is running.
func DeleteSettled(ctx context.Context, e Executor, inbox Settler, events Events) error {
	orderingKeys, err := inbox.OrderingKeysOf(ctx, e, events)
	if hasMessages := len(orderingKeys) > 0; err != nil || !hasMessages {
		return err
	}
	if err := inbox.DeleteUnreserved(ctx, e, events); err != nil {
		return err
	}
	remaining, err := inbox.OrderingKeysOf(ctx, e, events)
	if err != nil {
		return err
	}
	if len(remaining) > 0 {
		return errMessageRunning
	}
	for _, orderingKey := range orderingKeys {
		if orderingKey == "" {
			continue
		}
		if err := resumeFirst(ctx, e, inbox, Sequence{Source: events.Source, OrderingKey: orderingKey}); err != nil {
			return err
		}
	}
	return nil
}

// resumeFirst reads the first event again after its update, which may have waited for a transaction that has settled that event.
func resumeFirst(ctx context.Context, e Executor, inbox Settler, sequence Sequence) error {
	for resumed := ""; ; {
		first, err := inbox.FirstOf(ctx, e, sequence)
		if err != nil || first == "" || first == resumed {
			return err
		}
		if err := inbox.MakeDue(ctx, e, Key{Source: sequence.Source, EventID: first}); err != nil {
			return err
		}
		resumed = first
	}
}
