package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const settleHelp = `Store the keys of events without running their handlers, so that every later
delivery is a duplicate. If you resolve an event by hand, settle it first, and
make your correction only if that succeeds.

This dismisses each event's failure, and permanently deletes its pending
messages and dead letters. The messages that they have held back continue.

ID must be the exact ID, as printed by "idempotency show". The command warns of
an ID that has no failure, message or key. With --yes, it checks only the first
100 IDs for that. To delete a mistaken key, use "idempotency forget".

An event that was already processed or settled stays unchanged. So does one that
is in flight: try again later. The exit code is 1 if no event was settled, or if
any event still has no key.

A key is kept for 91 days, or for --retention if that is longer. Pass that flag
if the provider can resend an event after more than 90 days.

To import a file that has one ID per line, such as those of an older system:

  tr '\n' '\0' < ids.txt | xargs -0 idempotency settle --yes -- stripe`

// maxCheckedWithYes limits the lookups of an import, which take much longer than settling does.
const maxCheckedWithYes = 100

// settleCommand is the state of the settle command.
type settleCommand struct {
	application

	yes bool
}

func newSettle() *cobra.Command {
	s := &settleCommand{application: application{access: connect.ReadWrite}}
	command := &cobra.Command{
		Use:        "settle SOURCE ID...",
		SuggestFor: []string{"import", "resolve", "skip"},
		Short:      "Store the keys of events that must never be processed",
		Long:       settleHelp,
		Example: `  idempotency settle stripe evt_1Nv0FGQ9RKHgCVdK

  # In a script, for several events
  idempotency settle --yes --json stripe evt_1 evt_2`,
		Args: checkSettleArgs,
		RunE: s.withDB(s.run),
	}
	s.addFlags(command)
	s.addJSONFlag(command)
	s.addRetentionFlag(command, "the source's retention: an `AGE` such as 180d")
	command.Flags().BoolVarP(&s.yes, "yes", "y", false, "do not ask for confirmation")
	return command
}

func checkSettleArgs(_ *cobra.Command, args []string) error {
	if len(args) < 2 {
		return errors.New(`settle requires SOURCE and at least one ID: use "idempotency show ID" to find an event's source`)
	}
	for _, id := range args[1:] {
		if err := idempotency.ValidateKey(args[0], id); err != nil {
			return fmt.Errorf("nothing was changed, because of %.100q: %w", id, err)
		}
	}
	return nil
}

func (s *settleCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	source := args[0]
	ids := slices.Compact(slices.Sorted(slices.Values(args[1:])))
	if err := checkTable(command.Context(), db); err != nil {
		return err
	}
	if err := s.review(command, db, source, ids); err != nil {
		return err
	}
	results, err := idempotency.Settle(command.Context(), db, source, ids...)
	if errors.Is(err, idempotency.ErrInvalidKey) {
		return err
	}
	settled, printErr := s.printResults(command, source, ids, results)
	if err == nil && settled == 0 {
		return errors.New("nothing was changed, because every event already has a key")
	}
	return cmp.Or(err, printErr)
}

// review warns of possible typos, and asks for confirmation.
func (s *settleCommand) review(command *cobra.Command, db *gorm.DB, source string, ids []string) error {
	ctx := command.Context()
	if s.yes {
		ids = ids[:min(len(ids), maxCheckedWithYes)]
	}
	var withoutKey, messages int64
	var unknown []store.Key
	for _, id := range ids {
		event, err := s.triage.Load(ctx, store.Key{Source: source, EventID: id})
		if err != nil {
			return err
		}
		if !event.Exists() {
			unknown = append(unknown, event.Key)
		}
		if !event.IsCommitted() {
			withoutKey++
			messages += int64(len(event.Messages))
		}
	}
	s.warnOfTypos(command, db, unknown)
	if problem := s.inboxProblem(ctx); problem != "" {
		printNotes(command, "No messages are deleted, because "+problem+".")
	}
	if s.yes || withoutKey == 0 {
		return nil
	}
	question := fmt.Sprintf("This settles %s of source %q without running a handler. For %s, every delivery is then a duplicate.",
		quantity(withoutKey, "event"), source, formatDuration(s.triage.Retention.OfSettledKeys(source)))
	if messages > 0 {
		question += fmt.Sprintf(" It permanently deletes %s from the inbox.", quantity(messages, "payload"))
	}
	return confirm(command, question+" Continue?")
}

// warnOfTypos names the first of the events of which the database knows nothing. An error only loses a hint.
func (s *settleCommand) warnOfTypos(command *cobra.Command, db *gorm.DB, unknown []store.Key) {
	const maxNamed = 5
	for _, key := range unknown[:min(len(unknown), maxNamed)] {
		warning := fmt.Sprintf("Warning: %v has neither a failure nor a message, so it may be a typo.", key)
		if search, err := s.searchID(db, key); err == nil && len(search.matches) > 0 {
			warning += fmt.Sprintf(" Did you mean %v?", search.matches[0].Key)
		}
		printNotes(command, warning)
	}
	if len(unknown) > maxNamed {
		printNotes(command, fmt.Sprintf("The same applies to %s.", quantity(int64(len(unknown)-maxNamed), "more checked event")))
	}
}

// settleResult is an element of the JSON output of settle.
type settleResult struct {
	Source    string     `json:"source"`
	EventID   string     `json:"event_id"`
	Settled   bool       `json:"settled"`
	ClaimedAt *time.Time `json:"claimed_at"`
	Error     *string    `json:"error"`
}

// printResults names each event that the command has not settled, and returns the number of the others.
func (s *settleCommand) printResults(command *cobra.Command, source string, ids []string, results []idempotency.BatchResult) (settled int64, err error) {
	var described []settleResult
	var lines []string
	for i, result := range results {
		key := store.Key{Source: source, EventID: ids[i]}
		d := settleResult{Source: source, EventID: key.EventID}
		switch {
		case errors.Is(result.Err, idempotency.ErrInFlight):
			d.Error = new(idempotency.ErrInFlight.Error())
			lines = append(lines, fmt.Sprintf("Not settled: %v is in flight, and may still be processed. Try again later.", key))
		case result.Err != nil:
			d.Error = new(result.Err.Error())
			lines = append(lines, fmt.Sprintf("An error stopped %v. Run the command again.", key))
		case result.Replayed:
			d.ClaimedAt = utc(result.ClaimedAt)
			lines = append(lines, s.describeExistingKey(command, key, result.ClaimedAt))
		default:
			d.Settled = true
			d.ClaimedAt = utc(result.ClaimedAt)
			settled++
		}
		described = append(described, d)
	}
	out := command.OutOrStdout()
	if s.json {
		return settled, printJSON(out, described)
	}
	for _, line := range lines {
		fmt.Fprintln(out, line)
	}
	if settled > 0 {
		fmt.Fprintf(out, "Settled %s of source %q.\n", quantity(settled, "event"), source)
	}
	return settled, nil
}

func (s *settleCommand) describeExistingKey(command *cobra.Command, key store.Key, claimedAt time.Time) string {
	outcome := "processed or settled"
	switch row, err := s.triage.RowOf(command.Context(), key); {
	case err != nil || row == nil:
	case store.IsSettled(row.Digest):
		outcome = "settled"
	default:
		outcome = "processed"
	}
	return fmt.Sprintf("Unchanged: %v was already %s at %s.", key, outcome, formatTime(claimedAt))
}
