package triage

import (
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Kinds is a set of kinds of events.
type Kinds uint8

// The kinds. A pending message is waiting for the time of its next attempt, is due and waiting for a worker, is running, or is
// held back by an earlier message with its ordering key.
const (
	Failures Kinds = 1 << iota
	DeadLetters
	Waiting
	Due
	Running
	Held

	AllPending = Waiting | Due | Running | Held
)

// These are the kinds that an action normally changes.
const (
	Retryable   = DeadLetters | Waiting
	Cancellable = Waiting | Due | Held
	Discardable = DeadLetters | Failures
)

// Selection selects events. A zero field other than Kinds matches all of them.
type Selection struct {
	Kinds Kinds

	Source   string
	EventID  string
	BodyHash [32]byte

	// IDContains is a part of the event ID.
	IDContains string

	// OrderingKey is compared byte for byte. Only messages have one.
	OrderingKey string

	// Since and Until limit the time of the last failure. Only Since is inclusive.
	Since time.Time
	Until time.Time

	// ReceivedSince and ReceivedUntil likewise limit the time of a message's receipt.
	ReceivedSince time.Time
	ReceivedUntil time.Time

	// ErrorContains is a part of the error, in any case.
	ErrorContains string

	// Group is a result of [Event.Group].
	Group string

	// These select by [Event.IsCancelled], which reveals nothing of a handler's error.
	OnlyCancelled  bool `json:",omitempty"`
	OmitsCancelled bool `json:",omitempty"`

	// Counted is set only in [Summary.Confirmed].
	Counted Newest

	// FirstReceipt is when the oldest pending message was received. It is set only in [Summary.Confirmed].
	FirstReceipt time.Time `json:",omitzero"`
}

// Newest has the time of the newest failure for each kind of event. One time for all would not do, because the kinds
// are not read at the same instant.
type Newest struct {
	Failure    time.Time
	DeadLetter time.Time
	Waiting    time.Time

	// Receipt is when the newest pending message was received. Queued is the latest next attempt of those that have had none.
	Receipt time.Time
	Queued  time.Time

	// Expiry is the latest SafeUntil of an expired message.
	Expiry time.Time
}

// expiredAfterCount reports whether an expired message was not counted as such. It is false if there was no count.
func (s Selection) expiredAfterCount(message Event) bool {
	return s.wasCounted() && message.SafeUntil.After(s.Counted.Expiry)
}

// failedAfterCount is expiredAfterCount for the last failure of a pending message.
func (s Selection) failedAfterCount(message Event) bool {
	return s.wasCounted() && message.FailedAt.After(s.Counted.Waiting)
}

// diedAfterCount is expiredAfterCount for the time at which a message became a dead letter.
func (s Selection) diedAfterCount(message Event) bool {
	return s.wasCounted() && message.State == Dead && message.FailedAt.After(s.Counted.DeadLetter)
}

// receivedAfterCount is expiredAfterCount for the receipt of a pending message, or its return from the dead letters.
func (s Selection) receivedAfterCount(message Event) bool {
	isRevived := message.hasAllAttempts && !message.IsHeld() && message.NextAttempt.After(s.Counted.Queued)
	return s.wasCounted() && (isRevived || message.FirstAt.After(s.Counted.Receipt))
}

// precedesCount reports whether a pending message is older than all that were counted. It was then probably a dead letter.
func (s Selection) precedesCount(message Event) bool { return message.FirstAt.Before(s.FirstReceipt) }

// isBoundedBy reports whether a confirmed selection begins or ends exactly at an event.
func (s Selection) isBoundedBy(event Event) bool {
	switch event.State {
	case Failed:
		return event.FailedAt.Equal(s.Counted.Failure)
	case Dead:
		return event.FailedAt.Equal(s.Counted.DeadLetter)
	default:
		return event.FirstAt.Equal(s.FirstReceipt) || event.FirstAt.Equal(s.Counted.Receipt)
	}
}

func (s Selection) wasCounted() bool { return s.Counted != Newest{} }

// IsStorable reports whether every database can compare a time with its own.
func IsStorable(at time.Time) bool { return at.Year() >= 1970 && at.Year() <= farFuture.Year() }

var farFuture = time.Date(9000, time.January, 1, 0, 0, 0, 0, time.UTC)

// HasEmptyPeriod reports whether Since and Until exclude every time.
func (s Selection) HasEmptyPeriod() bool { return !s.Until.IsZero() && !s.Since.Before(s.Until) }

// UsesError reports whether the selection depends on the errors of its events.
func (s Selection) UsesError() bool { return s.ErrorContains != "" || s.Group != "" }

// ByReceipt returns the selection with its period applied to the time of receipt, instead of the last failure.
func (s Selection) ByReceipt() Selection {
	s.ReceivedSince = s.Since
	s.ReceivedUntil = s.Until
	s.Since = time.Time{}
	s.Until = time.Time{}
	return s
}

// ForRetry returns the selection without cancelled messages, unless it names them: by their state, an event or their whole
// reason. A part of that reason, such as "cancelled", may be meant for other errors.
func (s Selection) ForRetry() Selection {
	namesReason := strings.Contains(strings.ToLower(s.ErrorContains), store.CancelReason)
	namesGroup := s.Group == Event{Error: store.CancelReason}.Group()
	namesCancelled := s.OnlyCancelled || s.EventID != "" || namesReason || namesGroup
	s.OmitsCancelled = s.OmitsCancelled || !namesCancelled
	return s
}

// upTo ends the selection after the events that failed at a time, unless that is zero.
func (s Selection) upTo(newest time.Time) Selection {
	if !newest.IsZero() {
		s.Until = newest.Add(time.Microsecond)
	}
	return s
}

// scope returns the part of the selection that all of the inbox's queries apply.
func (s Selection) scope() store.Scope {
	return store.Scope{Source: s.Source, EventID: s.EventID, Since: s.Since, Until: s.Until}
}

// matchesRest applies the part of the selection that no query does.
func (s Selection) matchesRest(event Event) bool { return s.matchesFilters(event) && !s.omits(event) }

// omits reports whether a message would match, had it not been cancelled.
func (s Selection) omits(event Event) bool {
	return s.OmitsCancelled && event.IsCancelled() && s.matchesFilters(event)
}

func (s Selection) matchesFilters(event Event) bool {
	switch {
	case s.Kinds&event.Kind == 0, !isBetween(event.FirstAt, s.ReceivedSince, s.ReceivedUntil):
		return false
	case s.OnlyCancelled && !event.IsCancelled():
		return false
	case s.BodyHash != [32]byte{} && s.BodyHash != event.BodyHash:
		return false
	case !strings.Contains(event.Key.EventID, s.IDContains):
		return false
	case s.OrderingKey != "" && s.OrderingKey != event.OrderingKey:
		return false
	case s.Group != "" && s.Group != event.Group():
		return false
	}
	return s.ErrorContains == "" || event.errorContains(s.ErrorContains)
}

// isBetween includes since, and ignores a zero until.
func isBetween(at, since, until time.Time) bool {
	return !at.Before(since) && (until.IsZero() || at.Before(until))
}
