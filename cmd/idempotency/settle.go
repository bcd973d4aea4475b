package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const settleHelp = `Store the keys of events without running their handlers, so that every later
delivery is a duplicate. If you resolve an event by hand, settle it first, and
make your correction only if that succeeds.

This dismisses each event's failure, and permanently deletes its pending
messages and dead letters. The messages that they have held back continue.

ID must be the exact ID, as printed by "idempotency show". Unless you pass more
than ten, the command rejects a part of a stored ID. It warns of an ID that has
no failure, message or key. With --yes, it checks only the first 100 IDs for
that. To delete a mistaken key, use "idempotency forget".

An event that was already processed or settled stays unchanged. So does one that
is in flight: try again later. The exit code is 1 if an event still has no key,
or if you pass at most ten IDs, and one of them already had a key.

A key is kept for 91 days, or for --retention if that is longer. Pass that flag
if the provider can resend an event after more than 90 days.

To import a file that has one ID per line, such as those of an older system, run
this. After an error, correct the file and run it again.

  tr -d '\r\0' < ids.txt | tr -s '\n' '\0' |
    xargs -0 idempotency settle --yes -- stripe`

const (
	// maxCheckedWithYes limits the lookups of an import, which take much longer than settling does.
	maxCheckedWithYes = 100

	// maxNamedEvents limits the warnings of typos, and the lines about existing keys.
	maxNamedEvents = 10
)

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
	hadKey := func(result idempotency.BatchResult) bool { return result.Replayed }
	if err == nil && !isImport(ids) && slices.ContainsFunc(results, hadKey) {
		err = errors.New(`an event already had a key, so do not correct it again. If it still has a failure or a dead letter, use "idempotency discard"`)
	}
	if s.json {
		return cmp.Or(err, printJSON(command.OutOrStdout(), describeSettlement(source, ids, results)))
	}
	s.printResults(command, source, ids, results)
	return err
}

// isImport reports whether there are too many IDs for manual corrections. An import may be repeated, and may have only the
// provider's part of each ID.
func isImport(ids []string) bool { return len(ids) > 10 }

// review looks for mistaken IDs, and asks for confirmation.
func (s *settleCommand) review(command *cobra.Command, db *gorm.DB, source string, ids []string) error {
	ctx := command.Context()
	printNotes(command, s.hiddenMessagesNote(ctx))
	var withoutKey, messages int64
	var unknown []store.Key
	for i, id := range ids {
		isPaddedOrQuoted := unquoteID(sanitize.Trim(id)) != id
		if s.yes && i >= maxCheckedWithYes && !isPaddedOrQuoted {
			continue
		}
		event, err := s.triage.Load(ctx, store.Key{Source: source, EventID: id})
		switch {
		case err != nil:
			return err
		case !event.Exists() && isPaddedOrQuoted:
			return fmt.Errorf("nothing was changed, because no event has the ID %.100q: remove its surrounding spaces or quotes", id)
		case !event.Exists():
			unknown = append(unknown, event.Key)
		}
		if !event.IsCommitted() {
			withoutKey++
			messages += int64(len(event.Messages))
		}
	}
	if !isImport(ids) {
		if err := s.rejectInexactKeys(db, unknown); err != nil {
			return err
		}
	}
	warnOfTypos(command, unknown)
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

// rejectInexactKeys returns an error if an unknown key stands for a stored event, as the ID from a provider's dashboard can. A key
// of its own would hide that the event has been processed.
func (s *settleCommand) rejectInexactKeys(db *gorm.DB, unknown []store.Key) error {
	for _, typed := range unknown {
		search, err := s.searchID(db, store.Key{EventID: typed.EventID})
		if err != nil {
			return err
		}
		for _, event := range slices.Concat(search.matches, search.related) {
			stored := event.Key
			beginsWithID := strings.HasPrefix(stored.EventID+" ", typed.EventID+" ")
			if strings.EqualFold(stored.Source, sanitize.Trim(typed.Source)) && (beginsWithID || providerID(stored) == typed.EventID) {
				return fmt.Errorf("nothing was changed, because the source and ID must be exact: the stored %v %s", stored, describeOutcome(event))
			}
		}
	}
	return nil
}

func warnOfTypos(command *cobra.Command, unknown []store.Key) {
	for _, key := range unknown[:min(len(unknown), maxNamedEvents)] {
		printNotes(command, fmt.Sprintf("Warning: %v has neither a failure nor a message, so it may be a typo.", key))
	}
	if len(unknown) > maxNamedEvents {
		printNotes(command, fmt.Sprintf("The same applies to %s.", quantity(int64(len(unknown)-maxNamedEvents), "more checked event")))
	}
}

// printResults names the events that the command has not settled, and counts the others.
func (s *settleCommand) printResults(command *cobra.Command, source string, ids []string, results []idempotency.BatchResult) {
	out := command.OutOrStdout()
	var settled, unchanged int64
	for i, result := range results {
		key := store.Key{Source: source, EventID: ids[i]}
		switch {
		case errors.Is(result.Err, idempotency.ErrOutcomeUnknown):
			fmt.Fprintf(out, "Unknown: this command may have settled %v. Check it with \"idempotency show\".\n", key)
		case errors.Is(result.Err, idempotency.ErrInFlight):
			fmt.Fprintf(out, "Not settled: %v is in flight, and may still be processed. Try again later.\n", key)
		case result.Err != nil:
			fmt.Fprintf(out, "Not settled: %v, because of an error.\n", key)
		case !result.Replayed:
			settled++
		default:
			unchanged++
			if unchanged <= maxNamedEvents {
				fmt.Fprintf(out, "Unchanged: %v was already %s at %s.\n", key, s.originOf(command.Context(), key), formatTime(result.ClaimedAt))
			}
		}
	}
	if unchanged > maxNamedEvents {
		fmt.Fprintf(out, "Unchanged: %s with a key. Only --json lists all of them.\n", quantity(unchanged-maxNamedEvents, "more event"))
	}
	if settled > 0 {
		fmt.Fprintf(out, "Settled %s of source %q.\n", quantity(settled, "event"), source)
	}
}

// originOf tells how an event has got its key.
func (s *settleCommand) originOf(ctx context.Context, key store.Key) string {
	switch event, err := s.triage.Load(ctx, key); {
	case err != nil:
		return "processed or settled"
	case event.IsSettled():
		return "settled"
	}
	return "processed"
}

// settleResult is an element of the JSON output of settle.
type settleResult struct {
	Source    string     `json:"source"`
	EventID   string     `json:"event_id"`
	Settled   bool       `json:"settled"`
	ClaimedAt *time.Time `json:"claimed_at"`
	Error     *string    `json:"error"`
}

func describeSettlement(source string, ids []string, results []idempotency.BatchResult) []settleResult {
	described := make([]settleResult, len(results))
	for i, result := range results {
		described[i] = settleResult{Source: source, EventID: ids[i], Settled: result.Err == nil && !result.Replayed}
		if result.Err != nil {
			described[i].Error = new(result.Err.Error())
		} else {
			described[i].ClaimedAt = utc(result.ClaimedAt)
		}
	}
	return described
}
