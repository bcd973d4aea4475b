package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const retryHelp = `Retry the inbox's dead letters and waiting messages, after you have fixed the
cause. Each gets all of its attempts again. The application's workers process
them, so Inbox.Run must be running.

Each event is processed once, even if it is retried twice or redelivered. If it
has several payloads, only one is processed. The dead letter of a duplicate is
then deleted, and that of a different payload is kept.

A cancelled message is retried only if you specify its event, or pass
--error "` + store.CancelReason + `".

An event that failed outside the inbox has no stored payload. Have its webhook
provider, queue or client send the event again. That does not help if it was
rejected for a different payload, because its ID is already processed.

A message is skipped if its idempotency key may have expired, because its event
could be processed twice. Check that it was never processed, and pass --force.
The key's age is counted from the message's receipt. That check can therefore
miss a late duplicate that was cancelled before a worker recognized it.

For one event, --force also ends the reservation of a killed worker. If that
worker is in fact running, an external call may be made twice.

A retried message keeps its place among those with its ordering key. --force
also covers the expired messages that it holds back.

--last moves one failed event to the end of its ordering key, so that the others
run first. Use it if the event needs one that arrived after it. It rejects a
running event, even with --force.

A webhook that was stored without its ordering key is retried without order.
It is skipped if the inbox also has a redelivery of that event with the ordering
key, unless you retry it by its ID.

If the workers are slower than --rate, new messages of the same source wait
behind the retried ones. To change the rate of an earlier retry, repeat it.
--rate does not limit the messages that the retried ones have held back.

The exit code is 1 if no message matches, or if one needs --force.

` + selectionHelp

// resendAdvice explains how to retry an event whose payload is not stored.
const resendAdvice = "Fix the cause, then have the webhook provider, queue or client send the event again, " +
	"for example from the provider's dashboard. A failed event has no key, so its next delivery is processed."

// retryCommand is the state of the retry command.
type retryCommand struct {
	selector

	force bool
	last  bool
	rate  int
}

func newRetry(stdout io.Writer) *cobra.Command {
	r := &retryCommand{selector: selector{clock: lastFailure, columns: terminalWidth(stdout)}}
	command := &cobra.Command{
		Use: "retry [[SOURCE] ID]",
		// Without the aliases, cobra would respond to "redeliver" by suggesting deliver, which sends test data.
		Aliases: []string{"redeliver", "replay", "reprocess", "resend"},
		Short:   "Retry dead letters and waiting messages, after a fix",
		Long:    retryHelp,
		Example: `  idempotency retry github 72d3162e-cc78-11e3-81ab-4c9367dc0958

  # Count the messages that a bug has affected, then retry them
  idempotency retry --since 2h --error "nil pointer" --dry-run
  idempotency retry --since 2h --error "nil pointer"

  # Let the other messages of an ordering key run first
  idempotency retry stripe evt_1Paid --last

  # In a script
  idempotency retry --source github --all --yes --json`,
		RunE: r.withDB(r.run),
	}
	r.addSelectionFlags(command)
	command.Args = cobra.MatchAll(r.checkLast, command.Args, r.checkRate)
	flags := command.Flags()
	flags.BoolVar(&r.force, "force", false, "also retry messages whose keys may have expired, or one running event")
	flags.BoolVar(&r.last, "last", false, "move one failed event to the end of its ordering key")
	flags.IntVar(&r.rate, "rate", triage.DefaultRate, "schedule `N` messages per second, or with 0 all immediately")
	return command
}

func (r *retryCommand) checkRate(*cobra.Command, []string) error {
	if r.rate < 0 {
		return errors.New("--rate must not be negative")
	}
	return nil
}

func (r *retryCommand) checkLast(_ *cobra.Command, args []string) error {
	if r.last && len(args) == 0 {
		return errors.New(`--last requires one event, as in "idempotency retry SOURCE ID --last"`)
	}
	return nil
}

// retryPlan is what a retry has counted.
type retryPlan struct {
	target

	messages triage.Summary

	// failures is the number of matches that have no payload.
	failures int64
}

func (r *retryCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	plan, err := r.plan(command, args, db)
	if err != nil {
		return err
	}
	done, err := r.apply(command, plan)
	if r.json {
		return cmp.Or(err, printJSON(command.OutOrStdout(), r.result(command.Context(), plan, done, err)))
	}
	return err
}

func (r *retryCommand) plan(command *cobra.Command, args []string, db *gorm.DB) (retryPlan, error) {
	t, err := r.resolve(command, args, db)
	if err != nil {
		return retryPlan{}, err
	}
	if t.tables.HidesMessages() {
		return retryPlan{}, t.tables.Inbox
	}
	t.selection = t.selection.ForRetry()
	failures, err := r.count(command, t, triage.Failures)
	if err != nil {
		return retryPlan{}, err
	}
	messages, err := r.count(command, t, r.kindsOf(t))
	if err != nil {
		return retryPlan{}, err
	}
	messages, err = r.triage.RecountForRetry(command.Context(), messages)
	if err != nil {
		return retryPlan{}, fmt.Errorf("nothing was changed, because the search for redeliveries did not finish: %w", err)
	}
	return retryPlan{target: t, messages: messages, failures: failures.Failures}, nil
}

// kindsOf returns the kinds of a target's messages that the command changes.
func (r *retryCommand) kindsOf(t target) triage.Kinds {
	switch {
	case t.event == nil:
		return triage.Retryable
	case r.last:
		return triage.DeadLetters | triage.AllPending
	}
	return t.event.RetryKinds(triage.RetryOptions{Force: r.force})
}

// apply prints the plan, and carries it out once it is confirmed. It returns what it has changed and skipped, also with an
// error.
func (r *retryCommand) apply(command *cobra.Command, plan retryPlan) (triage.Counts, error) {
	matched := plan.messages.Total()
	isAllRedelivered := matched == 0 && plan.messages.Redelivered > 0
	if isAllRedelivered { // The selection has matched, so a script must not fail.
		printNotes(command, r.planNotes(plan)...)
		r.printResultf(command, "Nothing was changed.")
		return triage.Counts{}, nil
	}
	if matched == 0 {
		return triage.Counts{}, r.nothingToRetry(command.Context(), plan)
	}
	if r.last {
		if err := plan.event.CheckRetryLast(); err != nil {
			return triage.Counts{}, fmt.Errorf("nothing was changed: %w", cannotMove(*plan.event, err))
		}
	}
	r.printMatches(command, plan.messages, describeCounts(plan.messages.Counts))
	printNotes(command, r.planNotes(plan)...)

	skipped := triage.RetryOptions{Force: r.force}.SkippedOf(plan.messages)
	retryable := matched - skipped.Expired
	if r.dryRun {
		r.printResultf(command, "This would retry %s. Nothing was changed.", quantity(retryable, "message"))
		printNotes(command, r.spreadNote(retryable))
		return skipped, expiredError(skipped.Expired)
	}
	if retryable == 0 {
		return skipped, expiredError(skipped.Expired)
	}
	if err := r.confirmChange(command, plan.messages, r.consequence(plan, retryable)); err != nil {
		return triage.Counts{}, err
	}

	done, err := r.retry(command, plan)
	if err != nil {
		return done, err
	}
	r.printResultf(command, "Retried %s.", describeCounts(done))
	printNotes(command, changedMeanwhileNote(matched, done.Reached()))
	if done.Total() > 0 {
		const workersNote = `The application's workers process the messages. To follow their progress, run "idempotency stats".`
		printNotes(command, workersNote, r.spreadNote(done.Total()))
	}
	return done, expiredError(done.Expired)
}

func (r *retryCommand) retry(command *cobra.Command, plan retryPlan) (triage.Counts, error) {
	if r.last {
		return r.retryLast(command, plan)
	}
	progress := newProgressLine(command.ErrOrStderr())
	defer progress.clear()
	done, err := r.triage.Retry(command.Context(), plan.messages.Confirmed, triage.RetryOptions{
		Force: r.force,
		Rate:  r.rate,
		Progress: func(done triage.Counts) {
			progress.showPart("Retrying", done.Reached(), plan.messages.Total())
		},
	})
	if err != nil {
		return done, stoppedEarly(err, done.Total(), "retried at least "+describeCounts(done))
	}
	return done, nil
}

func (r *retryCommand) retryLast(command *cobra.Command, plan retryPlan) (triage.Counts, error) {
	done, err := r.triage.RetryLast(command.Context(), plan.messages.Confirmed, triage.RetryOptions{Force: r.force})
	if err != nil {
		return done, cannotMove(*plan.event, err)
	}
	if done.Total() > 0 {
		r.printResultf(command, "Moved the event to the end of its ordering key.")
	}
	return done, nil
}

func cannotMove(event triage.Record, cause error) error {
	return fmt.Errorf("cannot retry %v with --last: %w", event.Key, cause)
}

// planNotes describes the matches for which a retry does not do what the user may expect.
func (r *retryCommand) planNotes(plan retryPlan) []string {
	var notes []string
	switch {
	case plan.event == nil && plan.failures > 0:
		notes = append(notes, "The selection also matches "+describeFailuresWithoutPayload(plan.failures)+".")
	case plan.event != nil && plan.event.IsCommitted():
		notes = append(notes, "This event has already been processed, so its handler will not run. A worker deletes a duplicate, "+
			"and makes a different payload a dead letter again.")
	}
	if omitted := plan.messages.Omitted; omitted > 0 {
		notes = append(notes, "This omits "+describeOmitted(omitted)+".")
	}
	if plan.messages.Running > 0 {
		notes = append(notes, "--force ends a worker's reservation. If that worker is still running, an external call may be made twice.")
	}
	if r.force && plan.messages.Expired > 0 {
		notes = append(notes, fmt.Sprintf("--force includes %s whose key may have expired. If such an event has been processed, it is processed again.",
			quantity(plan.messages.Expired, "message")))
	}
	return append(notes, r.orderNotes(plan)...)
}

// orderNotes describes what ordering keys mean for a retry.
func (r *retryCommand) orderNotes(plan retryPlan) []string {
	var notes []string
	switch {
	case r.last:
		notes = append(notes, "--last changes the order: this event runs after all other messages that its ordering key has now.")
	case plan.messages.Ordered > 0 && r.rate > 0:
		notes = append(notes, "--rate does not limit held messages. They follow a retried message as fast as the workers can process them.")
	}
	if plan.event != nil && !r.last {
		if held, hasPredecessor := plan.event.HeldMessage(); hasPredecessor {
			notes = append(notes, "The event will still wait for "+describePredecessor(held)+", which has the same ordering key.")
		}
	}
	if unordered := plan.messages.Unordered; unordered > 0 {
		notes = append(notes, "This runs "+quantity(unordered, "message")+" without order, because no ordering key was stored. "+redeliveryAdvice)
	}
	if redelivered := plan.messages.Redelivered; redelivered > 0 {
		notes = append(notes, "This omits "+quantity(redelivered, "dead letter")+" whose event was redelivered with its ordering key. "+
			"Processing the redelivery deletes such a dead letter, if it is a duplicate. If the redelivery has failed too, include it in a retry.")
	}
	if r.force && plan.messages.Ordered > 0 {
		notes = append(notes, "--force also covers the pending messages with the same ordering keys, if they have expired.")
	}
	return notes
}

// consequence describes the retry that the user is asked to confirm.
func (r *retryCommand) consequence(plan retryPlan, retryable int64) string {
	if skipped := plan.messages.Total() - retryable; skipped > 0 {
		return fmt.Sprintf("This retries %s, and skips %s whose key may have expired.", quantity(retryable, "message"), quantity(skipped, "message"))
	}
	return fmt.Sprintf("This retries %s.", quantity(retryable, "message"))
}

// spreadNote returns "" if all messages are due within a few seconds.
func (r *retryCommand) spreadNote(count int64) string {
	const noticeable = 2 * time.Second
	spread := triage.Spread(count, r.rate).Round(time.Second)
	if spread < noticeable {
		return ""
	}
	return fmt.Sprintf("The retry is spread over %s, at %s per second (--rate). If the workers are slower, new messages wait behind it.",
		formatDuration(spread), quantity(int64(r.rate), "message"))
}

// expiredError returns nil if no message was skipped.
func expiredError(skipped int64) error {
	if skipped == 0 {
		return nil
	}
	return fmt.Errorf("skipped %s whose idempotency key may have expired. If such an event has been processed in another way, "+
		"a retry would process it again. Check that it was never processed, then rerun with --force", quantity(skipped, "message"))
}

// nothingToRetry returns the reason why a plan has no messages.
func (r *retryCommand) nothingToRetry(ctx context.Context, plan retryPlan) error {
	if plan.event != nil {
		return cannotRetry(*plan.event)
	}
	if plan.tables.LacksInbox() {
		advice := resendAdvice
		if plan.failures > 0 {
			advice = "The selection matches " + describeFailuresWithoutPayload(plan.failures) + "."
		}
		return fmt.Errorf("nothing can be retried, because the inbox table %s does not exist, and only the inbox stores payloads. %s",
			r.table.Inbox(), advice)
	}
	if plan.messages.Omitted > 0 {
		return errors.New("nothing was changed, because a retry omits " + describeOmitted(plan.messages.Omitted))
	}
	if plan.failures > 0 {
		return errors.New("nothing can be retried, because the selection matches only " + describeFailuresWithoutPayload(plan.failures))
	}
	err := r.emptySelection(ctx, "dead letters or waiting messages")
	if r.force {
		return fmt.Errorf("%w. --force ends a reservation only if you specify one event", err)
	}
	return err
}

func describeOmitted(count int64) string {
	return fmt.Sprintf("%s that an operator has cancelled. To release such messages, specify one event, or select them with --error %q",
		quantity(count, "message"), store.CancelReason)
}

func describeFailuresWithoutPayload(count int64) string {
	return fmt.Sprintf(`%s outside the inbox, for which no payload is stored. %s To list the events, run "idempotency list --failed"`,
		quantity(count, "failure"), resendAdvice)
}

// cannotRetry returns the reason why an event has neither a dead letter nor a waiting message.
func cannotRetry(event triage.Record) error {
	held, isHeld := event.HeldMessage()
	switch {
	case isHeld && !event.Has(triage.Retryable):
		return fmt.Errorf("nothing was changed, because %v waits for %s, which has the same ordering key. "+
			"It runs once the earlier messages have been processed or discarded", event.Key, describePredecessor(held))
	case event.Has(triage.Running):
		return fmt.Errorf("%v needs no retry: a worker has started an attempt. If that fails, the inbox retries it or makes it a dead letter. "+
			"If the worker was killed, end its reservation with --force", event.Key)
	case event.Has(triage.Retryable):
		return fmt.Errorf("nothing was changed, because %v has just been retried, redelivered or discarded", event.Key)
	case event.Has(triage.Due):
		return fmt.Errorf("%v needs no retry: it is pending, and has been waiting for a worker since %s. "+
			"If it stays pending, check that a process with a handler for its source calls Inbox.Run",
			event.Key, formatTime(event.Messages[0].NextAttempt.UTC()))
	case event.IsCommitted():
		return fmt.Errorf("%v has already been processed: it %s. To reprocess it, revert its writes, delete its key with "+
			`"idempotency forget", and have its sender send the event again`, event.Key, describeOutcome(event))
	case event.Holder != nil:
		return fmt.Errorf("nothing was changed, because %v %s", event.Key, describeOutcome(event))
	case event.HasMismatch():
		return fmt.Errorf("%v %s. The different payload that was rejected is not stored, so it cannot be retried", event.Key, describeOutcome(event))
	}
	return fmt.Errorf("%v cannot be retried: it failed outside the inbox, so no payload is stored. %s", event.Key, resendAdvice)
}

// retryResult is the JSON output of retry.
type retryResult struct {
	outcome

	Matched retryCounts `json:"matched"`
	Retried retryCounts `json:"retried"`

	// SkippedExpired is the number of matches that need --force.
	SkippedExpired int64 `json:"skipped_expired"`

	// WithoutPayload is the number of failures that the selection also matches.
	WithoutPayload int64 `json:"without_payload"`

	// SpreadSeconds is how long after the retry its last message is due.
	SpreadSeconds float64 `json:"spread_seconds"`
}

type retryCounts struct {
	Dead    int64 `json:"dead_letters"`
	Waiting int64 `json:"waiting_messages"`
	Running int64 `json:"running_messages,omitempty"`
}

func retryCountsOf(counts triage.Counts) retryCounts {
	return retryCounts{Dead: counts.Dead, Waiting: counts.Waiting + counts.Due + counts.Held, Running: counts.Running}
}

func (r *retryCommand) result(ctx context.Context, plan retryPlan, done triage.Counts, err error) retryResult {
	return retryResult{
		outcome:        r.outcomeOf(ctx, plan.messages, err),
		Matched:        retryCountsOf(plan.messages.Counts),
		Retried:        retryCountsOf(done),
		SkippedExpired: done.Expired,
		WithoutPayload: plan.failures,
		SpreadSeconds:  triage.Spread(done.Total(), r.rate).Seconds(),
	}
}
