package triage

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// State is the state of a [Record] or an [Event]. Its values appear in JSON.
type State string

// The states, the most advanced first. Only a Record has the first two.
const (
	Processed State = "processed"
	InFlight  State = "in_flight"
	Pending   State = "pending"
	Dead      State = "dead_letter"
	Failed    State = "failed"
)

// Record is what the database knows about an event.
type Record struct {
	Key store.Key

	// Row is nil unless the event's key is committed.
	Row *store.Record

	// Holder is nil unless the event is in flight.
	Holder *store.Holder

	// Failure is nil unless the event has an unresolved failure.
	Failure *Event

	// Messages has up to MaxMessagesOfEvent rows of the inbox: the pending ones, then the dead letters, each oldest first.
	Messages []Event
}

// State returns the most advanced state of the event's rows, or "" if it has none.
func (r Record) State() State {
	switch {
	case r.Row != nil:
		return Processed
	case r.Holder != nil:
		return InFlight
	case len(r.Messages) > 0:
		return r.Messages[0].State
	case r.Failure != nil:
		return Failed
	}
	return ""
}

// Exists reports whether anything is known about the event.
func (r Record) Exists() bool { return r.State() != "" }

// IsCommitted reports whether the event has a key.
func (r Record) IsCommitted() bool { return r.Row != nil }

// IsSettled reports whether the event's key was stored without a handler. Its State is Processed.
func (r Record) IsSettled() bool { return r.IsCommitted() && store.IsSettled(r.Row.Digest) }

// IsIncomplete reports whether other code has committed the event's key before the event was processed.
func (r Record) IsIncomplete() bool { return r.IsCommitted() && r.Row.CompletedAt == nil }

// HasMismatch reports whether the event's failure is a mismatch. The event was then processed, even if its key is gone.
func (r Record) HasMismatch() bool { return r.Failure != nil && r.Failure.IsMismatch() }

// Unresolved returns the event's messages, followed by its failure. A processed event can have them too.
func (r Record) Unresolved() []Event {
	if r.Failure == nil {
		return r.Messages
	}
	return append(slices.Clone(r.Messages), *r.Failure)
}

// Has reports whether the event has a message or a failure of any of these kinds.
func (r Record) Has(kinds Kinds) bool {
	return slices.ContainsFunc(r.Unresolved(), func(e Event) bool { return e.Kind&kinds != 0 })
}

// Load returns the record of the event that has exactly this key. It omits the tables that cannot be read.
func (t Triage) Load(ctx context.Context, key store.Key) (Record, error) {
	// A commit replaces a message or a failure with a key. In the other order, both reads could miss the event.
	messages, err := t.messagesOf(ctx, key)
	if err != nil {
		return Record{}, err
	}
	failures, err := t.FindFailures(ctx, key)
	if err != nil {
		return Record{}, err
	}
	record := Record{Key: key, Messages: messages}
	if len(failures) > 0 {
		record.Failure = &failures[0]
	}

	record.Row, err = t.rowOf(ctx, key)
	if err != nil || record.Row != nil {
		return record, err
	}
	record.Holder, err = t.Admin.Holder(ctx, key)
	if err != nil || record.Holder != nil {
		return record, err
	}
	record.Row, err = t.rowOf(ctx, key) // A holder may have committed since the first read.
	return record, err
}

func (t Triage) messagesOf(ctx context.Context, key store.Key) ([]Event, error) {
	found, err := t.FindMessages(ctx, key)
	slices.SortStableFunc(found, func(a, b Event) int { return a.FirstAt.Compare(b.FirstAt) })
	var pending, dead []Event
	for _, message := range found {
		switch {
		case message.Key != key:
		case message.State == Pending:
			pending = append(pending, message)
		default:
			dead = append(dead, message)
		}
	}
	if err != nil {
		return nil, err
	}
	messages := slices.Concat(pending, dead)
	return messages, t.addOrder(ctx, messages)
}

func (t Triage) rowOf(ctx context.Context, key store.Key) (row *store.Record, err error) {
	err = t.keys.RunInTx(ctx, t.pool.Conn, store.ReadOnly, func(tx gorm.ConnPool) error {
		row, err = t.keys.Get(ctx, store.Executor{Conn: tx, Logger: t.pool.Logger}, key)
		return err
	})
	return row, store.WithContextError(ctx, err)
}

// Event is an unresolved failure, or a message of the inbox. One event has a message for each distinct payload.
type Event struct {
	Key   store.Key
	State State

	// Kind is exactly one of the kinds. It tells what a pending message was doing when it was read, by the server's clock.
	Kind Kinds

	// BodyHash distinguishes the messages of an event. It is zero for a failure.
	BodyHash [32]byte

	// Attempts is the number of attempts that have counted, or of failed deliveries.
	Attempts int64

	// FirstAt is the time of a message's receipt, or of the first failed delivery.
	FirstAt time.Time

	// FailedAt is the time of the last failure. It is zero for a pending message that has not failed.
	FailedAt time.Time

	// NextAttempt is set for a pending message. While that is running, it is the end of the worker's reservation.
	NextAttempt time.Time

	// Stalled reports that the message has been due for longer than StalledAfter.
	Stalled bool

	// readAt is the server's time when it read the message.
	readAt time.Time

	// hasAllAttempts reports that the message has had no attempt since it was added or retried.
	hasAllAttempts bool

	// wasHeld reports that a hold has set NextAttempt, which may have passed.
	wasHeld bool

	// Expired reports that the event's key may have expired, so that a retry must be forced. That is so after SafeUntil.
	Expired   bool
	SafeUntil time.Time

	// Error is the stored text. It may have several lines, and may quote the payload.
	Error string

	// OrderingKey is empty unless a message has one.
	OrderingKey      string
	orderingPosition int64

	// Order is set only by [Triage.Load].
	Order
}

func failureEvent(failure store.Failure) Event {
	return Event{
		Key:      failure.Key,
		State:    Failed,
		Kind:     Failures,
		Attempts: failure.Times,
		FirstAt:  failure.First,
		FailedAt: failure.Last,
		Error:    failure.Reason,
	}
}

func messageEvent(message store.MessageSummary) Event {
	state := Pending
	if message.RunAt.IsZero() {
		state = Dead
	}
	return Event{
		Key:              message.Key,
		State:            state,
		Kind:             kindOf(message),
		BodyHash:         message.BodyHash,
		Attempts:         message.Attempts,
		FirstAt:          message.ReceivedAt,
		FailedAt:         message.FailedAt,
		NextAttempt:      message.RunAt,
		Stalled:          store.Age(message.RunAt, message.ReadAt) > StalledAfter,
		readAt:           message.ReadAt,
		hasAllAttempts:   message.Attempts+message.Pauses == 0,
		wasHeld:          message.Held,
		Expired:          message.Expired,
		SafeUntil:        message.SafeUntil,
		Error:            message.LastError,
		OrderingKey:      message.OrderingKey,
		orderingPosition: message.OrderingPosition,
	}
}

func kindOf(message store.MessageSummary) Kinds {
	switch {
	case message.RunAt.IsZero():
		return DeadLetters
	case !message.RunAt.After(message.ReadAt): // This includes a killed worker's message, once its reservation is over.
		return Due
	case message.Running:
		return Running
	case message.Held:
		return Held
	}
	return Waiting
}

// IsRunning reports whether a worker has reserved the message.
func (e Event) IsRunning() bool { return e.Kind == Running }

// IsHeld reports whether a worker has postponed the message for an earlier one with its ordering key.
func (e Event) IsHeld() bool { return e.Kind == Held }

// IsDue reports whether the message is waiting for a worker.
func (e Event) IsDue() bool { return e.Kind == Due }

// IsCancelled reports whether an operator has made the message a dead letter.
func (e Event) IsCancelled() bool {
	return e.State == Dead && (e.Error == store.CancelReason || strings.HasPrefix(e.Error, store.CancelPrefix))
}

// IsMismatch reports whether a delivery outside the inbox was rejected for its payload. Only a stored key causes that.
func (e Event) IsMismatch() bool { return e.State == Failed && e.Error == store.MismatchReason }

func (e Event) messageID() store.MessageID { return store.MessageID{Key: e.Key, BodyHash: e.BodyHash} }

func (e Event) position() store.Position {
	return store.Position{RunAt: e.NextAttempt, FailedAt: e.FailedAt, MessageID: e.messageID()}
}

// MaxMessagesOfEvent limits the result of FindMessages.
const MaxMessagesOfEvent = 100

// FindMessages returns up to 100 pending messages and dead letters of an event. An empty source matches any. It also finds
// an ID that continues after a space, as GitHub's does with the hook ID. Without a readable inbox, it finds nothing.
func (t Triage) FindMessages(ctx context.Context, key store.Key) ([]Event, error) {
	err := t.inbox.Probe(ctx, t.pool)
	if t.isUnavailable(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return messageEvents(t.inbox.Find(ctx, t.pool, key, MaxMessagesOfEvent))
}

// FindFailures returns the unresolved failures that have exactly an event ID. An empty source matches any.
func (t Triage) FindFailures(ctx context.Context, key store.Key) ([]Event, error) {
	return failureEvents(t.Admin.FindFailures(ctx, key))
}

// SearchFailures returns the unresolved failures that match a search for keys. Without a readable table, it finds nothing.
func (t Triage) SearchFailures(ctx context.Context, filter store.Filter) ([]Event, error) {
	failures, err := t.Admin.ListFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failureEvents(failures, err)
}

// Payload is the content of a message. URL and ProviderID are set for a webhook.
type Payload struct {
	URL        string
	ProviderID string
	Header     map[string][]string
	Body       []byte
}

// Payload returns the payload of a message, or nil if it has been processed or discarded.
func (t Triage) Payload(ctx context.Context, event Event) (*Payload, error) {
	stored, err := t.inbox.Read(ctx, t.pool, event.messageID())
	if err != nil || stored == nil {
		return nil, err
	}
	header := store.DecodeMessageHeader(stored.Header)
	take := func(name string) string {
		defer delete(header, name)
		return cmp.Or(header[name]...)
	}
	delete(header, store.EndpointHeader) // It is opaque.
	return &Payload{URL: take(store.URLHeader), ProviderID: take(store.ProviderIDHeader), Header: header, Body: stored.Body}, nil
}
