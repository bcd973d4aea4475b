package main

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// printEventTable prints one row for each event.
func printEventTable(out io.Writer, columns int, events []triage.Record) {
	rows := [][]string{keyTableHeader}
	for _, event := range events {
		if event.Row == nil {
			rows = append(rows, []string{"", sanitize.ShellName(event.Key.Source), sanitize.ShellName(event.Key.EventID), outcomeWithReason(event)})
			continue
		}
		rows = append(rows, keyRow(store.KeySummary{
			Key:       event.Key,
			ClaimedAt: event.Row.ClaimedAt.UTC(),
			Complete:  !event.IsIncomplete(),
			Status:    event.Row.Status,
			BodySize:  int64(len(event.Row.Body)),
		}))
	}
	printRows(out, columns, rows)
}

// field is a line of show's output. Its value must be safe to display, and may have several lines.
type field struct {
	name  string
	value string

	// isCopied marks a value that users copy, such as an ID. It is never wrapped.
	isCopied bool
}

// printDetails prints the same fields for an event in any state. Its other messages and failures follow, and then its
// response body.
func printDetails(out io.Writer, columns int, event triage.Record, d *description) error {
	others := event.Unresolved()
	var current triage.Event
	isCurrent := len(others) > 0 && !event.IsCommitted() && (event.Holder == nil || others[0].State != triage.Dead)
	if isCurrent {
		current = others[0]
		others = others[1:]
	}
	printFields(out, columns, slices.Concat(
		[]field{
			{name: "event", value: fmt.Sprintf("%q of source %q", event.Key.EventID, event.Key.Source), isCopied: true},
			{name: "state", value: stateLine(event)},
		},
		attemptFields(current),
		keyFields(event.Row, d),
	))
	for _, other := range others {
		fmt.Fprintln(out)
		printFields(out, columns, append([]field{{name: "also", value: otherStateLine(other)}}, attemptFields(other)...))
	}
	if event.Row == nil {
		return nil
	}
	return printBody(out, event.Row.Body)
}

// printFields indents every line of a value, so that an error's text cannot pass for another field.
func printFields(out io.Writer, columns int, fields []field) {
	const nameWidth = len("response") + columnGap
	for _, f := range fields {
		value := cmp.Or(f.value, "-")
		if !f.isCopied {
			value = wrapIndented(value, nameWidth, columns)
		}
		fmt.Fprintf(out, "%-*s%s\n", nameWidth, f.name, value)
	}
}

func stateLine(event triage.Record) string {
	switch event.State() {
	case triage.Processed:
		if event.IsIncomplete() {
			return "incomplete: writes may be missing; see docs/reference/transactions.md#incomplete-keys"
		}
		if event.IsSettled() {
			return "settled at " + timeLine(event.Row.ClaimedAt) + ", without running a handler"
		}
		return "processed"
	case triage.InFlight:
		return "in flight: its key is held by " + sanitize.Line(event.Holder.Description)
	case triage.Pending:
		return "pending"
	case triage.Dead:
		return "dead letter"
	}
	if event.HasMismatch() {
		return "failed: an earlier payload was processed, and its key has been deleted"
	}
	return "failed"
}

func otherStateLine(other triage.Event) string {
	switch {
	case other.State == triage.Pending:
		return "a pending message"
	case other.State == triage.Dead:
		return "a dead letter"
	case other.IsMismatch():
		return "a rejected delivery"
	}
	return "a failed delivery outside the inbox"
}

// attemptFields describes a message or a failure. The values are empty for the zero event.
func attemptFields(event triage.Event) []field {
	attempts := ""
	if event.State != "" {
		attempts = humanize.Comma(event.Attempts)
	}
	fields := []field{
		{name: "received", value: timeLine(event.FirstAt)},
		{name: "attempts", value: attempts},
		{name: "failed", value: timeLine(event.FailedAt)},
		{name: "error", value: errorLines(event)},
		{name: "retry", value: retryLine(event)},
	}
	return append(fields, orderFields(event)...)
}

// orderFields is empty for an event without an ordering key.
func orderFields(event triage.Event) []field {
	if event.OrderingKey == "" {
		return nil
	}
	fields := []field{{name: "ordering", value: fmt.Sprintf("key %q", event.OrderingKey), isCopied: true}}
	if event.WaitsFor != "" {
		fields = append(fields, field{name: "ordering", value: "waits for " + describePredecessor(event), isCopied: true})
	}
	if event.HoldsBack > 0 {
		fields = append(fields, field{name: "ordering", value: "holds back " + event.HeldBackText()})
	}
	return fields
}

// describePredecessor names the message that a held one waits for.
func describePredecessor(event triage.Event) string {
	if event.WaitsForDead {
		return fmt.Sprintf("the dead letter %q", event.WaitsFor)
	}
	return fmt.Sprintf("the pending message %q", event.WaitsFor)
}

func timeLine(at time.Time) string {
	if at.IsZero() {
		return ""
	}
	return at.UTC().Format(time.RFC3339) + ", " + humanize.Time(at)
}

// errorLines returns the whole of the last error, which may include a panic's stack.
func errorLines(event triage.Event) string {
	text := event.Error
	if event.TextOmitted() {
		text = event.Reason() + " (text not stored)"
	} else if event.IsMismatch() {
		text = displayReason(text)
	}
	return strings.ReplaceAll(strings.TrimSpace(sanitize.Text(text)), "\t", "  ")
}

// retryLine describes the next attempt.
func retryLine(event triage.Event) string {
	const forced = "needs --force, because the event's key may have expired"
	switch {
	case event.State == "":
		return ""
	case event.IsMismatch():
		return "none: a redelivery is rejected while the key exists, and reprocesses the event once it is gone"
	case event.State == triage.Failed:
		return "only by redelivery, because no payload is stored"
	case event.State == triage.Dead && event.Expired:
		return "none scheduled; " + forced
	case event.State == triage.Dead:
		return "none scheduled"
	case event.IsRunning():
		return "an attempt is running, and is reserved until " + event.NextAttempt.UTC().Format(time.RFC3339) +
			"; if its worker was killed, --force ends that"
	case event.WaitsFor != "" && event.Attempts == 0:
		return "none needed: it runs after the earlier messages of its ordering key"
	case event.Expired:
		return "becomes a dead letter at " + timeLine(event.NextAttempt) + "; " + forced
	case event.Kind == triage.Waiting, event.IsHeld():
		return "at " + timeLine(event.NextAttempt)
	}
	return "waiting for a worker since " + timeLine(event.NextAttempt)
}

// keyFields describes a committed key. The values are empty if key is nil.
func keyFields(key *store.Record, d *description) []field {
	var claimed, expires, sum, response string
	if key != nil {
		claimed = timeLine(key.ClaimedAt)
		response = responseLine(key)
	}
	if d.Digest != nil {
		scheme := strings.TrimPrefix(d.Digest.Scheme+":", idempotency.SHA256().Name+":")
		sum = printable([]byte(scheme)) + d.Digest.Sum
	}
	if d.SweptAfter != nil {
		expires = d.SweptAfter.Format(time.RFC3339)
	}
	fields := []field{{name: "claimed", value: claimed}, {name: "expires", value: expires}, {name: "digest", value: sum, isCopied: true}}
	if d.PayloadMatches != nil {
		comparison := "does not match the stored digest"
		if *d.PayloadMatches {
			comparison = "matches the stored digest"
		}
		fields = append(fields, field{name: "--body", value: comparison})
	}
	fields = append(fields, field{name: "response", value: response})
	if key != nil && key.Header != nil {
		fields = append(fields, field{name: "header", value: printable(key.Header)})
	}
	return fields
}

// responseLine describes what a duplicate of the event receives.
func responseLine(key *store.Record) string {
	switch {
	case key.CompletedAt == nil:
		return "none: the key is incomplete, so every delivery is rejected as in flight"
	case key.Status == nil:
		return "none stored: duplicates receive 200 with no body"
	}
	status := int(*key.Status)
	return fmt.Sprintf("%d %s, %s", status, http.StatusText(status), humanize.Bytes(uint64(len(key.Body))))
}

// printBody prints a response body, indented if it is JSON.
func printBody(out io.Writer, body []byte) error {
	if len(body) == 0 {
		return nil
	}
	_, err := fmt.Fprintf(out, "\n%s\n", printable(sanitize.IndentJSON(body)))
	return err
}

// printNextSteps tells the user what to do about an event's messages and failures.
func (s *showCommand) printNextSteps(command *cobra.Command, event triage.Record) {
	unresolved := event.Unresolved()
	var notes []string
	if slices.ContainsFunc(unresolved, triage.Event.TextOmitted) {
		notes = append(notes, omittedTextAdvice)
	}
	if slices.ContainsFunc(unresolved, isStalled) {
		notes = append(notes, stalledAdvice)
	}
	if event.State() == triage.Failed && !event.HasMismatch() {
		notes = append(notes, "Fix the cause, then have the webhook provider, queue or client send the event again.")
	}
	printNotesApart(command, notes...)

	var suggestions []suggestion
	suggest := func(purpose, subcommand string) {
		suggestions = append(suggestions, suggestion{purpose: purpose, line: s.commandLine(subcommand, event.Key)})
	}
	if len(event.Messages) > 0 && !s.showsPayload {
		suggest("See the payload", "show --payload")
	}
	if held, isHeld := event.HeldMessage(); isHeld {
		suggestions = append(suggestions, suggestion{purpose: "See the message that it waits for", line: s.commandLine("show", held.WaitsForKey())})
	}
	for _, sequence := range sequencesOf(event) {
		suggestions = append(suggestions, suggestion{purpose: "List the messages with its ordering key", line: s.orderingKeyLine("list", sequence)})
	}
	retryable := slices.DeleteFunc(slices.Clone(event.Messages), func(m triage.Event) bool { return m.Kind&triage.Retryable == 0 })
	switch {
	case len(retryable) == 0 || event.IsCommitted() || event.Holder != nil:
	case slices.ContainsFunc(retryable, needsForce):
		suggest("Check that the event was never processed, fix the cause, then retry it", "retry --force")
	case slices.ContainsFunc(retryable, triage.Event.LacksOrderingKey):
		suggest("Fix the cause and have the event redelivered, or run it without order", "retry")
	default:
		suggest("Fix the cause, then retry the event", "retry")
		blocksItsKey := func(message triage.Event) bool { return message.WaitsFor == "" && event.RetryLastFrees(message) }
		if slices.ContainsFunc(event.Messages, blocksItsKey) {
			suggest("If it needs a later message to run first, move it to the end of its key", "retry --last")
		}
	}
	if event.Has(triage.Cancellable) && !event.IsCommitted() {
		suggest("If the message must not run, cancel it", "cancel")
	}
	switch {
	case event.IsIncomplete():
		suggest("Undo the event's writes, then delete its key, so that the next delivery processes it", "forget")
	case !event.Has(triage.Discardable) || event.Holder != nil:
	case event.IsCommitted():
		suggest("A retry cannot change a processed event. If the other delivery is not needed, discard it", "discard")
	default:
		suggest("If you resolve the event by hand, first settle it, so that no later delivery is processed", "settle")
		suggest("If you want a later delivery to run the handler, discard it instead", "discard")
	}
	printSuggestions(command, suggestions)
}

const stalledAdvice = "Workers are not keeping up, or none is running. Check that a process calls Inbox.Run with a handler for the source."

func isStalled(message triage.Event) bool { return message.Stalled }

func needsForce(message triage.Event) bool { return message.Expired }
