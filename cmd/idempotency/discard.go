package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const discardHelp = `Delete dead letters and dismiss failures. A dead letter's payload is deleted
permanently, and the messages that it has held back continue.

No idempotency key is stored, so a later delivery still runs the handler. For an
event that you resolve by hand, use "idempotency settle" instead.
Pending messages are never deleted: to stop them, use "idempotency cancel".

The exit code is 1 if nothing matches.

` + selectionHelp

// discardCommand is the state of the discard command.
type discardCommand struct{ selector }

func newDiscard(stdout io.Writer) *cobra.Command {
	d := &discardCommand{selector: selector{clock: lastFailure, columns: terminalWidth(stdout)}}
	command := &cobra.Command{
		Use:        "discard [[SOURCE] ID]",
		SuggestFor: []string{"dismiss", "purge"},
		Short:      "Delete dead letters, and dismiss failures",
		Long:       discardHelp,
		Example: `  idempotency discard stripe evt_1Nv0FGQ9RKHgCVdK

  # Count the events that last failed over 30 days ago, then discard them
  idempotency discard --until 30d --dry-run
  idempotency discard --until 30d

  # In a script
  idempotency discard --source github --error "unknown repository" --yes --json`,
		RunE: d.withDB(d.run),
	}
	d.addSelectionFlags(command)
	return command
}

func (d *discardCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	t, err := d.resolve(command, args, db)
	if err != nil {
		return err
	}
	matches, err := d.count(command, t, triage.Discardable)
	if err != nil {
		return err
	}
	printNotes(command, d.unreadableTableNotes(command.Context())...)
	done, err := d.apply(command, t, matches)
	if !d.json {
		return err
	}
	return cmp.Or(err, printJSON(command.OutOrStdout(), discardResult{
		outcome:   d.outcomeOf(command.Context(), matches, err),
		Matched:   discardCounts{Dead: matches.Dead, Failures: matches.Failures},
		Discarded: discardCounts{Dead: done.Dead, Failures: done.Failures},
	}))
}

// apply prints the matches, and discards them once that is confirmed. It returns what it has deleted, also with an error.
func (d *discardCommand) apply(command *cobra.Command, t target, matches triage.Summary) (triage.Counts, error) {
	if matches.Total() == 0 {
		return triage.Counts{}, d.nothingToDiscard(command.Context(), t)
	}
	d.printMatches(command, matches, describeCounts(matches.Counts))
	if matches.Ordered > 0 {
		printNotes(command, "Discarding a dead letter lets the later messages with its ordering key run. To prevent that, cancel them first.")
		d.suggestCancel(command, t)
	}
	if asksNothing := d.dryRun || d.yes; asksNothing {
		printNotes(command, laterDeliveryWarning)
	}
	if d.dryRun {
		d.printResultf(command, "This would discard %s. Nothing was changed.", describeCounts(matches.Counts))
		return triage.Counts{}, nil
	}
	if err := d.confirmChange(command, matches, discardConsequence(matches.Counts)); err != nil {
		return triage.Counts{}, err
	}

	done, err := d.discard(command, matches)
	if err != nil {
		return done, stoppedEarly(err, done.Total(), "discarded at least "+describeCounts(done))
	}
	d.printResultf(command, "Discarded %s.", describeCounts(done))
	printNotes(command, changedMeanwhileNote(matches.Total(), done.Total()))
	return done, nil
}

// suggestCancel prints the command that stops the later messages, if the command line specifies an ordering key or an event.
func (d *discardCommand) suggestCancel(command *cobra.Command, t target) {
	var sequences []store.Sequence
	switch {
	case t.event != nil:
		sequences = sequencesOf(*t.event)
	case d.orderingKey != "":
		sequences = append(sequences, d.sequence())
	}
	var suggestions []suggestion
	for _, sequence := range sequences {
		suggestions = append(suggestions, suggestion{purpose: "Stop any pending messages of this ordering key", line: d.orderingKeyLine("cancel", sequence)})
	}
	printSuggestions(command, suggestions)
}

func (d *discardCommand) discard(command *cobra.Command, matches triage.Summary) (triage.Counts, error) {
	progress := newProgressLine(command.ErrOrStderr())
	defer progress.clear()
	return d.triage.Discard(command.Context(), matches.Confirmed, func(done triage.Counts) {
		progress.showPart("Discarding", done.Total(), matches.Total())
	})
}

// discardConsequence describes the change that the user is asked to confirm.
func discardConsequence(counts triage.Counts) string {
	var sentences []string
	if counts.Dead > 0 {
		sentences = append(sentences, fmt.Sprintf("This permanently deletes %s. A deleted payload cannot be restored or retried.",
			quantity(counts.Dead, "dead letter")))
	}
	if counts.Failures > 0 {
		sentences = append(sentences, fmt.Sprintf("This dismisses %s, which will no longer be reported.", quantity(counts.Failures, "failure")))
	}
	return strings.Join(append(sentences, laterDeliveryWarning), " ")
}

const laterDeliveryWarning = `Discarding stores no key, so a later delivery of an unprocessed event still runs the handler. ` +
	`To prevent that, use "idempotency settle" instead.`

// unreadableTableNotes returns a note for each table that may have matches, but cannot be read.
func (d *discardCommand) unreadableTableNotes(ctx context.Context) []string {
	var notes []string
	if problem := d.inboxProblem(ctx); problem != "" {
		notes = append(notes, "Dead letters are not included, because "+problem+".")
	}
	if problem := d.failuresTableProblem(ctx); problem != "" {
		notes = append(notes, "Failures are not included: "+problem+".")
	}
	return notes
}

// nothingToDiscard returns the reason why a target has no matches.
func (d *discardCommand) nothingToDiscard(ctx context.Context, t target) error {
	if t.event != nil {
		if held, isHeld := t.event.HeldMessage(); isHeld {
			return fmt.Errorf("nothing was changed, because %v is pending: it waits for %s, which has the same ordering key. "+
				`To discard it, first run "idempotency cancel"`, t.event.Key, describePredecessor(held))
		}
	}
	switch {
	case t.event != nil && len(t.event.Messages) > 0:
		return fmt.Errorf("nothing was changed, because %v is pending: the application's workers will process it. "+
			`It can be discarded only if it becomes a dead letter. To make it one now, run "idempotency cancel"`, t.event.Key)
	case t.event != nil && t.event.IsCommitted():
		return fmt.Errorf("nothing was changed, because %v has already been processed: it %s, and has no failure or dead letter",
			t.event.Key, describeOutcome(*t.event))
	case t.event != nil:
		return fmt.Errorf("nothing was changed, because %v %s", t.event.Key, describeOutcome(*t.event))
	case t.tables.LacksInbox():
		noFailures := d.emptySelection(ctx, "failures")
		return fmt.Errorf("%w. There are no dead letters, because the inbox table %s does not exist", noFailures, d.table.Inbox())
	case t.tables.Inbox != nil:
		return d.emptySelection(ctx, "failures")
	case d.orderingKey != "":
		return fmt.Errorf(`%w. To stop its pending messages, run "idempotency cancel" with that flag`, d.emptySelection(ctx, "dead letters"))
	case t.tables.Failures != nil:
		return d.emptySelection(ctx, "dead letters")
	}
	return fmt.Errorf(`%w. To stop pending messages, run "idempotency cancel"`, d.emptySelection(ctx, "dead letters or failures"))
}

// discardResult is the JSON output of discard.
type discardResult struct {
	outcome

	Matched   discardCounts `json:"matched"`
	Discarded discardCounts `json:"discarded"`
}

type discardCounts struct {
	Dead     int64 `json:"dead_letters"`
	Failures int64 `json:"failures"`
}
