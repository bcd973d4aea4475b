package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const noDeadLettersNote = "No dead letters match."

// listFailures prints failures and dead letters. If the failures table cannot be read, it prints the dead letters and
// then returns that error.
func (l *listCommand) listFailures(command *cobra.Command, filter store.Filter) error {
	ctx := command.Context()
	tables, err := l.triage.Tables(ctx)
	if err != nil {
		return err
	}
	kinds := tables.Kinds() & (triage.Failures | triage.DeadLetters)
	if kinds == 0 {
		return tables.Failures
	}
	emptyNote := "No failed events match. A failure is no longer listed once its event is processed, settled or discarded."
	if tables.Failures != nil {
		emptyNote = noDeadLettersNote
	}
	if err := l.printFailed(command, kinds, filter, emptyNote); err != nil {
		return err
	}
	printNotes(command, l.hiddenMessagesNote(ctx))
	if tables.Failures != nil {
		return fmt.Errorf("only dead letters were listed: %w", tables.Failures)
	}
	return nil
}

func (l *listCommand) listDead(command *cobra.Command, filter store.Filter) error {
	if err := l.requireReadableInbox(command.Context()); err != nil {
		return err
	}
	return l.printFailed(command, triage.DeadLetters, filter, noDeadLettersNote)
}

// selection converts the command's arguments for package triage.
func (l *listCommand) selection(kinds triage.Kinds, filter store.Filter) triage.Selection {
	selection := l.toSelection()
	selection.Kinds = kinds
	selection.IDContains = filter.EventID
	return selection
}

// printFailed prints the events of the given kinds, their count per reason, and notes on what is not listed.
func (l *listCommand) printFailed(command *cobra.Command, kinds triage.Kinds, filter store.Filter, emptyNote string) error {
	ctx := command.Context()
	out := command.OutOrStdout()
	found, err := l.searchFailed(ctx, l.selection(kinds, filter), filter.Limit)
	if err == nil && len(found.events) == 0 && trimFilter(&filter) {
		found, err = l.searchFailed(ctx, l.selection(kinds, filter), filter.Limit)
	}
	if err != nil {
		return err
	}
	events := found.events[:min(len(found.events), l.limit)]

	var summary triage.Summary
	switch {
	case l.json:
		err = printUnprocessedJSON(out, events)
	case len(found.events) > 0:
		printFailureTable(out, l.columns, events)
		summary, err = l.summarize(ctx, l.selection(kinds, filter), found)
		l.printReasons(out, summary, "Older events")
	}
	if err != nil {
		return err
	}

	var notes []string
	if len(found.events) > l.limit {
		notes = append(notes, moreEventsNote)
	}
	switch {
	case !found.searchedBackTo.IsZero():
		notes = append(notes, fmt.Sprintf("The search of dead letters stopped at %s. To include older ones, add --since, such as --since 30d. "+
			`"idempotency show ID" finds an event of any age.`,
			formatTime(found.searchedBackTo.UTC())))
	case len(found.events) == 0:
		notes = append(notes, l.emptyListNote(ctx, filter, emptyNote), stateWordNote(filter.EventID))
	}
	notes = append(notes, l.retryingNote(ctx, filter))
	if l.json || len(found.events) == 0 {
		printNotes(command, notes...)
	} else {
		printNotesApart(command, append(notes, l.recoveryNotes(events, summary)...)...)
	}
	return nil
}

// summarize counts the matches of a search by reason, including those beyond --limit as far as one bounded query reaches.
func (l *listCommand) summarize(ctx context.Context, selection triage.Selection, found failedSearch) (triage.Summary, error) {
	listed := triage.SummaryOf(found.events)
	hasMore := len(found.events) > l.limit
	listed.Partial = hasMore || !found.searchedBackTo.IsZero()
	if !hasMore {
		return listed, nil
	}
	summary, err := l.triage.Summarize(ctx, selection)
	if err != nil || summary.Total() >= listed.Total() {
		return summary, err
	}
	return listed, nil // The search has read further than a summary does.
}

// printReasons prints the count per reason. uncounted names what a partial summary lacks.
func (l *listCommand) printReasons(out io.Writer, summary triage.Summary, uncounted string) {
	heading := joinCounts(counted{summary.Failures, "failure"}, counted{summary.Dead, "dead letter"}, counted{summary.Pending(), "pending message"})
	switch {
	case summary.Total() == 0:
		return
	case summary.Partial:
		heading = uncounted + " were not counted. At least " + heading
	}
	fmt.Fprintln(out, wrapText(heading+", by reason:", l.columns))
	printGroups(out, l.columns, summary, maxListedGroups, groupLabel)
}

// failedSearch is the result of searchFailed.
type failedSearch struct {
	// events are sorted by their last failure, newest first.
	events []triage.Event

	// searchedBackTo is not zero if older dead letters were skipped.
	searchedBackTo time.Time
}

// searchFailed returns up to limit events. The failures table has a limited size, so it is always searched in full. Dead
// letters are searched back to selection.Since or, without it, until one bounded query stops early. Those of an
// ordering key are searched in full.
func (a *application) searchFailed(ctx context.Context, selection triage.Selection, limit int) (failedSearch, error) {
	var search failedSearch
	var cursor triage.Cursor
	mayStopEarly := selection.Since.IsZero() && selection.OrderingKey == ""
	for len(search.events) < limit && selection.Kinds != 0 {
		page, err := a.triage.List(ctx, selection, cursor, min(limit-len(search.events), triage.MaxScanned))
		if err != nil {
			return failedSearch{}, err
		}
		search.events = append(search.events, page.Events...)
		if page.Next.IsZero() {
			break
		}
		cursor = page.Next
		if page.Partial && mayStopEarly && selection.Kinds&triage.DeadLetters != 0 {
			selection.Kinds &^= triage.DeadLetters
			search.searchedBackTo = cursor.Time
		}
	}
	return search, nil
}

// retryingNote mentions the pending messages that have failed, which a list of failures would otherwise hide. An error
// only loses the hint.
func (l *listCommand) retryingNote(ctx context.Context, filter store.Filter) string {
	tables, err := l.triage.Tables(ctx)
	if err != nil || tables.Inbox != nil {
		return ""
	}
	selection := triage.Selection{Source: filter.Source, IDContains: filter.EventID, OrderingKey: l.orderingKey, ErrorContains: l.errorText}
	page, _ := l.triage.ListPending(ctx, selection, triage.MaxScanned)
	retrying := triage.SummaryOf(page.Events).Failing
	if retrying == 0 && page.MayOmitFailing {
		return unfinishedFailingNote
	}
	if retrying == 0 {
		return ""
	}
	count := quantity(retrying, "pending message")
	if page.Partial {
		count = "at least " + count
	}
	return "The inbox is still retrying " + count + `: see "idempotency list --pending".`
}

// recoveryNotes tells the user what to do about a list of failures and dead letters.
func (l *listCommand) recoveryNotes(events []triage.Event, summary triage.Summary) []string {
	var notes []string
	if slices.ContainsFunc(events, triage.Event.TextOmitted) || slices.ContainsFunc(summary.Groups, omitsText) {
		notes = append(notes, "Some reasons have only the error's type. "+omittedTextAdvice)
	}
	retryFlags := "--source, --error or --all"
	if l.orderingKey != "" {
		retryFlags = "the same --ordering-key"
	}
	if summary.Dead > 0 {
		notes = append(notes, `To see a whole error and its payload, run "idempotency show ID --payload".`,
			`After a fix, run "idempotency retry" with `+retryFlags+".")
	}
	if summary.Cancelled > 0 {
		notes = append(notes, "A retry omits "+describeOmitted(summary.Cancelled)+".")
	}
	if summary.Unordered > 0 {
		notes = append(notes, "A retry would run "+quantity(summary.Unordered, "dead letter")+" without order, "+
			"unless the event has been redelivered with its key. "+redeliveryAdvice)
	}
	if slices.ContainsFunc(events, hasOrderingKey) {
		notes = append(notes, `A dead letter with an ordering key holds back the later messages of that key. "idempotency show ID" prints how many.`)
	}
	if summary.Expired > 0 {
		notes = append(notes, "Retrying "+quantity(summary.Expired, "dead letter")+" needs --force, because the keys may have expired.")
	}
	return notes
}

// listPending prints the messages that the inbox will process or retry.
func (l *listCommand) listPending(command *cobra.Command, filter store.Filter) error {
	ctx := command.Context()
	if err := l.requireReadableInbox(ctx); err != nil {
		return err
	}
	page, err := l.triage.ListPending(ctx, l.selection(triage.AllPending, filter), filter.Limit)
	if err == nil && len(page.Events) == 0 && trimFilter(&filter) {
		page, err = l.triage.ListPending(ctx, l.selection(triage.AllPending, filter), filter.Limit)
	}
	if err != nil {
		return err
	}
	if l.json && l.orderingKey == "" { // Unlike the table, the JSON does not list the held messages last.
		slices.SortStableFunc(page.Events, func(a, b triage.Event) int { return a.NextAttempt.Compare(b.NextAttempt) })
	}
	return l.printMessages(command, filter, page, "No pending messages match.")
}

// listOrderingKey prints the dead letters of an ordering key, and then its pending messages.
func (l *listCommand) listOrderingKey(command *cobra.Command, filter store.Filter) error {
	ctx := command.Context()
	if err := l.requireReadableInbox(ctx); err != nil {
		return err
	}
	page, err := l.searchOrderingKey(ctx, filter)
	if err == nil && len(page.Events) == 0 && trimFilter(&filter) {
		page, err = l.searchOrderingKey(ctx, filter)
	}
	if err != nil {
		return err
	}
	const emptyNote = "No unprocessed messages match. An ordering key must match exactly, and is not kept once its message is processed. " +
		`A webhook that was stored without its key appears in "idempotency list --dead".`
	return l.printMessages(command, filter, page, emptyNote)
}

// searchOrderingKey reads the pending messages first. In the other order, it would miss one that becomes a dead letter meanwhile.
func (l *listCommand) searchOrderingKey(ctx context.Context, filter store.Filter) (triage.Page, error) {
	page, err := l.triage.ListPending(ctx, l.selection(triage.AllPending, filter), filter.Limit)
	if err != nil {
		return triage.Page{}, err
	}
	limit := max(filter.Limit, triage.MaxScanned)
	dead, err := l.searchFailed(ctx, l.selection(triage.DeadLetters, filter), limit)
	triage.SortByPosition(dead.events)
	page.Events = slices.Concat(dead.events, page.Events)
	page.Partial = page.Partial || len(dead.events) == limit
	return page, err
}

// printMessages prints a page that begins with any dead letters, its count per reason, and notes on what is not listed.
func (l *listCommand) printMessages(command *cobra.Command, filter store.Filter, page triage.Page, emptyNote string) (err error) {
	out := command.OutOrStdout()
	messages := page.Events[:min(len(page.Events), l.limit)]
	listed := triage.SummaryOf(messages)
	found := triage.SummaryOf(page.Events)
	found.Partial = page.Partial
	if l.json {
		err = printUnprocessedJSON(out, messages)
	} else {
		printFailureTable(out, l.columns, messages[:listed.Dead])
		printPendingTable(out, l.columns, messages[listed.Dead:])
		l.printReasons(out, found, "Some messages")
	}
	switch {
	case len(page.Events) > l.limit:
		printNotes(command, moreEventsNote)
	case page.Partial:
		printNotes(command, l.stoppedSearchNote(filter))
	case len(page.Events) == 0:
		printNotes(command, l.emptyListNote(command.Context(), filter, emptyNote), stateWordNote(filter.EventID))
	}
	if omitted := found.Failing - listed.Failing; omitted > 0 && l.json {
		printNotes(command, "They include at least "+quantity(omitted, "failing message")+". To count the errors, omit --json.")
	}
	if page.MayOmitFailing {
		printNotes(command, unfinishedFailingNote)
	}
	if slices.ContainsFunc(messages, isStalled) {
		printNotes(command, stalledAdvice)
	}
	if listed.Held > 0 {
		printNotes(command, `A message is held back by an earlier one with its ordering key, which "idempotency show ID" names.`)
	}
	printNotes(command, sharedKeyNote(l.orderingKey, found))
	return err
}

const unfinishedFailingNote = "The search for failing messages did not finish, so some errors may be missing. " +
	`To count the errors of all messages that await a retry, run "idempotency retry --all --dry-run".`

// stoppedSearchNote explains a partial search of pending messages.
func (l *listCommand) stoppedSearchNote(filter store.Filter) string {
	scanned := max(filter.Limit-1, triage.MaxScanned)
	advice := fmt.Sprintf(`To read more, raise --limit above %d. To find one event, use "idempotency show".`, scanned)
	if l.orderingKey != "" {
		return "The search stopped early, so more messages of this ordering key may match. " + advice
	}
	return "The search stopped after the " + quantity(int64(scanned), "message") + " that are due first, and up to as many failing ones. " + advice
}

// unprocessedNotes names the flags that would list other matches of a search for keys. An error only loses a hint.
func (l *listCommand) unprocessedNotes(ctx context.Context, filter store.Filter) []string {
	tables, err := l.triage.Tables(ctx)
	if err != nil {
		return nil
	}
	filter.Limit = 1
	failures, _ := l.triage.Admin.ListFailures(ctx, filter)
	selection := l.selection(tables.Kinds()&triage.DeadLetters, filter)
	dead, _ := l.triage.List(ctx, selection, triage.Cursor{}, 1)
	var notes []string
	if len(failures) > 0 || len(dead.Events) > 0 {
		notes = append(notes, "Failed events also match this search. Add --failed to list them.")
	}
	if tables.Inbox != nil {
		return notes
	}
	if pending, _ := l.triage.ListPending(ctx, selection, 1); len(pending.Events) > 0 {
		notes = append(notes, "Pending messages also match this search. Add --pending to list them.")
	}
	return notes
}

// unprocessedEvent is an element of the JSON output of list with --failed, --dead, --pending or --ordering-key.
type unprocessedEvent struct {
	Source  string       `json:"source"`
	EventID string       `json:"event_id"`
	State   triage.State `json:"state"`
	// Failure is null only for a pending message that has not failed.
	Failure *failure `json:"failure"`
	// Message is null for a failure outside the inbox.
	Message *inboxMessage `json:"message"`
}

func printUnprocessedJSON(out io.Writer, events []triage.Event) error {
	listed := []unprocessedEvent{}
	for _, event := range events {
		e := unprocessedEvent{Source: event.Key.Source, EventID: event.Key.EventID, State: event.State, Failure: describeFailure(event)}
		if event.State != triage.Failed {
			message := describeMessage(event)
			e.Message = &message
		}
		listed = append(listed, e)
	}
	return printJSON(out, listed)
}

// printFailureTable joins columns in pairs, to have the four that printRows takes.
func printFailureTable(out io.Writer, columns int, events []triage.Event) {
	const firstColumn = "%-20s  %5v"
	const lastColumn = "%-6s  %s"
	rows := [][]string{{fmt.Sprintf(firstColumn, "last failure", "count"), "source", "event", fmt.Sprintf(lastColumn, "state", "last error")}}
	for _, event := range events {
		state := "failed"
		if event.State == triage.Dead {
			state = "dead"
		}
		rows = append(rows, []string{
			fmt.Sprintf(firstColumn, formatTime(event.FailedAt.UTC()), event.Attempts),
			sanitize.ShellName(event.Key.Source),
			listedID(event.Key),
			fmt.Sprintf(lastColumn, state, displayReason(event.Reason())),
		})
	}
	addOrderingKeyColumn(rows, events)
	if len(rows) > 1 {
		printRows(out, columns, rows)
		fmt.Fprintln(out)
	}
}

func printPendingTable(out io.Writer, columns int, messages []triage.Event) {
	const firstColumn = "%-20s  %8v"
	rows := [][]string{{fmt.Sprintf(firstColumn, "next attempt", "attempts"), "source", "event", "last error"}}
	for _, message := range messages {
		next := formatTime(message.NextAttempt.UTC())
		switch {
		case message.IsRunning():
			next = "running"
		case message.IsHeld():
			next = "held back"
		}
		rows = append(rows, []string{
			fmt.Sprintf(firstColumn, next, message.Attempts),
			sanitize.ShellName(message.Key.Source),
			listedID(message.Key),
			cmp.Or(displayReason(message.Reason()), "-"),
		})
	}
	addOrderingKeyColumn(rows, messages)
	if len(rows) > 1 {
		printRows(out, columns, rows)
		fmt.Fprintln(out)
	}
}
