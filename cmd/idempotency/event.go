package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// eventRecord is what the database knows about an event.
type eventRecord struct {
	key store.Key

	// row is nil unless the event's key is committed.
	row *idempotency.IdempotencyKey

	// holder is nil unless the event is in flight.
	holder *store.Holder

	// failure is nil unless the event has an unresolved failure.
	failure *triage.Event

	// messages are the event's rows in the inbox, one for each distinct payload. The pending ones come first.
	messages []triage.Event
}

// These are the states that package triage does not have, as printed in JSON.
const (
	stateProcessed triage.State = "processed"
	stateInFlight  triage.State = "in_flight"
)

func (e eventRecord) exists() bool { return e.row != nil || e.holder != nil || len(e.unresolved()) > 0 }

func (e eventRecord) isCommitted() bool { return e.row != nil }

// unresolved returns the event's messages, followed by its failure. A processed event can have them too.
func (e eventRecord) unresolved() []triage.Event {
	if e.failure == nil {
		return e.messages
	}
	return append(slices.Clone(e.messages), *e.failure)
}

// state returns the most advanced state of the event's records. The event must exist.
func (e eventRecord) state() triage.State {
	switch {
	case e.row != nil:
		return stateProcessed
	case e.holder != nil:
		return stateInFlight
	}
	return e.unresolved()[0].State
}

// isMismatch reports whether a delivery outside the inbox was rejected for its payload. Only a stored key causes that.
func isMismatch(event triage.Event) bool {
	return event.State == triage.Failed && event.Error == store.MismatchReason
}

// outcome describes the event as a short predicate, such as "is in flight".
func (e eventRecord) outcome() string {
	switch e.state() {
	case stateProcessed:
		return "was claimed at " + formatTime(e.row.ClaimedAt.UTC())
	case stateInFlight:
		return "is in flight: its key is held by " + e.holder.Description
	case triage.Pending:
		return "has not been processed: it is pending in the inbox"
	case triage.Dead:
		return "has not been processed: it is a dead letter"
	}
	if isMismatch(*e.failure) {
		return "was processed with an earlier payload, and its key has been deleted"
	}
	return "has not been processed: it failed"
}

// outcomeWithReason is outcome for output that does not show the event's last error elsewhere.
func (e eventRecord) outcomeWithReason() string {
	if e.row != nil || e.holder != nil || e.unresolved()[0].FailedAt.IsZero() {
		return e.outcome()
	}
	last := e.unresolved()[0]
	return fmt.Sprintf("%s (last error at %s: %s)", e.outcome(), formatTime(last.FailedAt.UTC()), displayReason(last.Reason()))
}

// requireCommitted returns an error with the event's outcome, unless its key is committed.
func (e eventRecord) requireCommitted() error {
	if e.row != nil {
		return nil
	}
	return fmt.Errorf("%v %s", e.key, e.outcome())
}

// maxReasonWidth limits a reason in a table or a sentence. The first line of a message's error can have 4 kB.
const maxReasonWidth = 200

// displayReason formats a failure's reason with its cause first, because a narrow terminal cuts off the end.
func displayReason(reason string) string {
	if reason == store.MismatchReason {
		return triage.DescribeReason(reason)
	}
	// Earlier versions stored the second prefix.
	for _, prefix := range []string{"database error: ", "the database refused a statement: "} {
		if cause, ok := strings.CutPrefix(reason, prefix); ok {
			return truncate(sanitize.Line(cause), maxReasonWidth) + " (database error)"
		}
	}
	return truncate(sanitize.Line(reason), maxReasonWidth)
}

// omittedTextAdvice is printed once if [triage.Event.TextOmitted] is true of any event in the output.
const omittedTextAdvice = "The error's text was returned to the caller: look in the application's log. " +
	"To store it with future failures, set Config.StoreErrorText."
