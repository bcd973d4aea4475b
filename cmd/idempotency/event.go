package main

import (
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// describeOutcome describes the event as a short predicate, such as "is in flight".
func describeOutcome(e triage.Record) string {
	switch e.State() {
	case triage.Processed:
		if e.IsSettled() {
			return "was settled at " + formatTime(e.Row.ClaimedAt.UTC())
		}
		return "was claimed at " + formatTime(e.Row.ClaimedAt.UTC())
	case triage.InFlight:
		return "is in flight: its key is held by " + e.Holder.Description
	case triage.Pending:
		return "has not been processed: it is pending in the inbox"
	case triage.Dead:
		return "has not been processed: it is a dead letter"
	}
	if e.HasMismatch() {
		return "was processed with an earlier payload, and its key has been deleted"
	}
	return "has not been processed: it failed"
}

// outcomeWithReason is describeOutcome for output that does not show the event's last error elsewhere.
func outcomeWithReason(e triage.Record) string {
	if e.Row != nil || e.Holder != nil || e.Unresolved()[0].FailedAt.IsZero() {
		return describeOutcome(e)
	}
	last := e.Unresolved()[0]
	return fmt.Sprintf("%s (last error at %s: %s)", describeOutcome(e), formatTime(last.FailedAt.UTC()), displayReason(last.Reason()))
}

// requireCommitted returns an error with the event's outcome, unless its key is committed.
func requireCommitted(e triage.Record) error {
	if e.Row != nil {
		return nil
	}
	return fmt.Errorf("%v %s", e.Key, describeOutcome(e))
}

// maxReasonWidth limits a reason in a table or a sentence. The first line of a message's error can have 4 kB.
const maxReasonWidth = 200

// displayReason formats a failure's reason with its cause first, because a narrow terminal cuts off the end.
func displayReason(reason string) string {
	if reason == store.MismatchReason {
		return triage.DescribeReason(reason)
	}
	// A stored reason can have either prefix.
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
