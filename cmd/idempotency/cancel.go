package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const cancelHelp = `Stop pending messages of the inbox, for example after a bad deploy. They become
dead letters, with the reason "` + store.CancelReason + `". Nothing is deleted:
"idempotency retry" releases them, and "idempotency discard" deletes them. Until
then, they hold back the later messages with the same ordering key.

A redelivery revives a cancelled message, and so does adding it again, unless
you use "idempotency settle". Repeat the command once you have stopped whatever
sends the messages. "show" still prints the error that a message had before it
was cancelled.

Running messages are listed and left alone. If such an attempt fails, it is
retried: run the command again to prevent that. --force cancels them too, for
when their workers were killed. No handler is interrupted: after --force or a
timeout, one that is still running may complete its message.

The exit code is 1 if nothing was cancelled or a match is still pending, and 2
if there is no inbox table.

` + selectionHelp

// cancelCommand is the state of the cancel command.
type cancelCommand struct {
	selector

	force bool
}

func newCancel(stdout io.Writer) *cobra.Command {
	c := &cancelCommand{selector: selector{clock: receipt, columns: terminalWidth(stdout)}}
	command := &cobra.Command{
		Use:        "cancel [[SOURCE] ID]",
		SuggestFor: []string{"abort", "pause", "stop"},
		Short:      "Stop pending messages, by making them dead letters",
		Long:       cancelHelp,
		Example: `  idempotency cancel receipt evt_1Nv0FGQ9RKHgCVdK

  # Stop the messages of one order
  idempotency cancel --source shop --ordering-key order-1234

  # Count the messages that a bad deploy has added, then stop them
  idempotency cancel --source receipt --since 30m --dry-run
  idempotency cancel --source receipt --since 30m

  # Release them again
  idempotency retry --source receipt --error "` + store.CancelReason + `"`,
		RunE: c.withDB(c.run),
	}
	c.addSelectionFlags(command)
	command.Flags().BoolVar(&c.force, "force", false, "also cancel the messages that a worker has reserved")
	return command
}

func (c *cancelCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	if err := c.requireReadableInbox(command.Context()); err != nil {
		return err
	}
	t, err := c.resolve(command, args, db)
	if err != nil {
		return err
	}
	t.selection = t.selection.ByReceipt()
	matches, err := c.count(command, t, triage.AllPending)
	if err != nil {
		return err
	}
	done, err := c.apply(command, t, matches)
	if !c.json {
		return err
	}
	result := cancelResult{
		outcome:   c.outcomeOf(command.Context(), matches, err),
		Matched:   cancelCounts{Pending: matches.Total()},
		Cancelled: cancelCounts{Pending: done.Cancelled},
		Remaining: cancelCounts{Pending: done.Remaining.Total()},
		Running:   []runningEvent{},
	}
	for _, key := range done.Remaining.RunningKeys {
		result.Running = append(result.Running, runningEvent(key))
	}
	return cmp.Or(err, printJSON(command.OutOrStdout(), result))
}

// apply prints the matches, and cancels them once that is confirmed. It returns what it has changed, also with an error.
func (c *cancelCommand) apply(command *cobra.Command, t target, matches triage.Summary) (triage.Cancellation, error) {
	unchanged := triage.Cancellation{Remaining: matches}
	if matches.Total() == 0 {
		return unchanged, c.nothingToCancel(command.Context(), t)
	}
	c.printMatches(command, matches, quantity(matches.Total(), "pending message"))
	subject := quantity(matches.Total(), "message")
	if matches.Running > 0 && !c.force {
		subject += fmt.Sprintf(", except those that are running (now %d)", matches.Running)
	}
	if c.dryRun {
		c.printResultf(command, "This would cancel %s. Nothing was changed.", subject)
		return unchanged, nil
	}
	if err := c.confirmChange(command, matches, "This cancels "+subject+". Workers continue until you confirm."); err != nil {
		return unchanged, err
	}

	done, err := c.cancel(command, matches)
	if err != nil {
		done.Remaining.Due = max(matches.Total()-done.Cancelled, 0) // The rest was not counted again.
		return done, stoppedEarly(err, done.Cancelled, "cancelled at least "+quantity(done.Cancelled, "message"))
	}
	c.printResultf(command, "Cancelled %s.", quantity(done.Cancelled, "message"))
	for _, key := range done.Remaining.RunningKeys {
		c.printResultf(command, "Still running: %v", key)
	}
	if missed := matches.Total() - done.Cancelled; missed > 0 {
		printNotes(command, "Workers or other operators reached "+quantity(missed, "counted message")+" first.")
	}
	if done.Forced > 0 {
		printNotes(command, "--force cancelled "+quantity(done.Forced, "running message")+". A worker that is still running may complete its message.")
	}
	if done.Cancelled > 0 {
		printNotes(command, `Cancelled messages are dead letters. Release them with "idempotency retry", or delete them with "idempotency discard". `+
			`Specify one event, or select them with --error "`+store.CancelReason+`".`)
	}
	if done.Cancelled > 0 && matches.Ordered > 0 {
		printNotes(command, "Until then, they hold back the later messages with the same ordering key.")
	}
	if done.Cancelled > 0 && c.orderingKey != "" {
		c.suggestNextSteps(command)
	}
	return done, incompleteCancellation(done)
}

// suggestNextSteps prints commands that select only the cancelled messages of --ordering-key.
func (c *cancelCommand) suggestNextSteps(command *cobra.Command) {
	onlyCancelled := " --error " + sanitize.ShellWord(store.CancelReason)
	printSuggestions(command, []suggestion{
		{purpose: "Release all cancelled messages of this ordering key", line: c.orderingKeyLine("retry", c.sequence()) + onlyCancelled},
		{purpose: "Or delete them", line: c.orderingKeyLine("discard", c.sequence()) + onlyCancelled},
	})
}

func (c *cancelCommand) cancel(command *cobra.Command, matches triage.Summary) (triage.Cancellation, error) {
	progress := newProgressLine(command.ErrOrStderr())
	defer progress.clear()
	options := triage.CancelOptions{
		Force:    c.force,
		Progress: func(done triage.Counts) { progress.showPart("Cancelling", done.Total(), matches.Total()) },
	}
	if !c.yes {
		options.Limit = matches.Total()
	}
	return c.triage.Cancel(command.Context(), matches.Confirmed, options)
}

// incompleteCancellation returns nil if messages were cancelled, and no match is left.
func incompleteCancellation(done triage.Cancellation) error {
	remaining := done.Remaining
	switch {
	case remaining.Total() > remaining.Running:
		return fmt.Errorf("still pending: %s that had started, or that the count did not include. Run the command again, "+
			"and check that nothing adds more", quantity(remaining.Total(), "message"))
	case remaining.Running > 0:
		return fmt.Errorf("still running: %s. An attempt that fails is retried, so run the command again when it has ended. "+
			"If its worker was killed, add --force", quantity(remaining.Running, "message"))
	case done.Cancelled == 0:
		return errors.New("nothing was changed, because no matching message is pending any more")
	}
	return nil
}

// nothingToCancel returns the reason why a target has no matches.
func (c *cancelCommand) nothingToCancel(ctx context.Context, t target) error {
	switch {
	case t.event == nil:
		return c.emptySelection(ctx, "pending messages")
	case t.event.IsCommitted():
		return fmt.Errorf("nothing was changed, because %v has already been processed: it %s", t.event.Key, describeOutcome(*t.event))
	case t.event.Has(triage.AllPending):
		return fmt.Errorf("nothing was changed, because %v has just been processed or become a dead letter", t.event.Key)
	}
	return fmt.Errorf("nothing was changed, because only a pending message can be cancelled, and %v %s", t.event.Key, describeOutcome(*t.event))
}

// cancelResult is the JSON output of cancel.
type cancelResult struct {
	outcome

	Matched   cancelCounts `json:"matched"`
	Cancelled cancelCounts `json:"cancelled"`

	// Remaining counts the matches that are still pending, and Running names those that a worker has reserved.
	Remaining cancelCounts   `json:"remaining"`
	Running   []runningEvent `json:"running"`
}

type cancelCounts struct {
	Pending int64 `json:"pending_messages"`
}

type runningEvent struct {
	Source  string `json:"source"`
	EventID string `json:"event_id"`
}
