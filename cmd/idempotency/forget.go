package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func newForget() *cobra.Command {
	a := application{access: connect.ReadWrite}
	var yes bool
	command := &cobra.Command{
		Use:   "forget SOURCE ID",
		Short: "Delete an idempotency key, so that its event can be reprocessed",
		Long: `Delete an idempotency key, so that the next delivery of its event is processed
as a new event. Revert the event's writes first: forget does not roll them back.
A deleted key cannot be restored.

ID must be the exact stored ID, as printed by "idempotency show".

An event whose handler failed has no key to forget. Have it redelivered, or use
"idempotency retry" if it is a dead letter. But if it was rejected for a
different payload, the key of the first payload rejects every redelivery too.`,
		Example: `  idempotency forget stripe evt_1Nv0FGQ9RKHgCVdK

  # In a script, with an ID that starts with a dash
  idempotency forget --yes -- stripe -evt`,
		Args: checkForgetArgs,
		RunE: a.withDB(func(command *cobra.Command, args []string, db *gorm.DB) error {
			event, err := a.findKeyToForget(command, db, store.Key{Source: args[0], EventID: args[1]})
			if err != nil {
				return err
			}
			subject := fmt.Sprintf("the key of %v, claimed at %s", event.Key, event.Row.ClaimedAt.UTC().Format(time.RFC3339))
			if !yes {
				if err := a.confirmForget(command, event, subject); err != nil {
					return err
				}
			}
			if err := idempotency.Forget(command.Context(), db, event.Key.Source, event.Key.EventID); err != nil {
				return err
			}
			if a.json {
				return printJSON(command.OutOrStdout(), a.describe(triage.Record{Key: event.Key, Row: event.Row}))
			}
			fmt.Fprintf(command.OutOrStdout(), "Deleted %s.\n", subject)
			return nil
		}),
	}
	a.addFlags(command)
	a.addJSONFlag(command)
	command.Flags().BoolVarP(&yes, "yes", "y", false, "delete the key without asking for confirmation")
	return command
}

// confirmForget asks for confirmation, and then checks that the event still has the key that subject describes.
func (a *application) confirmForget(command *cobra.Command, event triage.Record, subject string) error {
	question := "This deletes " + subject + ". " +
		"The next delivery will be reprocessed, so revert the event's writes first. Continue?"
	if err := confirm(command, question); err != nil {
		return err
	}
	current, err := a.triage.Load(command.Context(), event.Key)
	if err != nil {
		return fmt.Errorf("nothing was deleted: %w", err)
	}
	hasSameKey := current.IsCommitted() && current.Row.ClaimedAt.Equal(event.Row.ClaimedAt)
	if !hasSameKey {
		return errors.New(`nothing was deleted, because the key has been deleted or claimed again since the question: check the event with "idempotency show"`)
	}
	return nil
}

func checkForgetArgs(_ *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return errors.New("forget requires SOURCE and ID, as in: idempotency forget stripe evt_1")
	case len(args) == 1:
		return errors.New(`forget requires both SOURCE and ID: use "idempotency show ID" to find an event's source`)
	case len(args) > 2:
		return fmt.Errorf("forget accepts SOURCE and ID, but got %d arguments: quote an ID that contains spaces", len(args))
	}
	return checkKeyArgs(args)
}

// findKeyToForget returns the committed event that has exactly the given key. Other keys are only suggested.
func (a *application) findKeyToForget(command *cobra.Command, db *gorm.DB, key store.Key) (triage.Record, error) {
	events, err := a.findExact(db, key)
	if err != nil {
		return triage.Record{}, err
	}
	if len(events) > 0 {
		if events[0].State() == triage.Dead {
			return triage.Record{}, fmt.Errorf(`there is no key to delete: %w. Use "idempotency retry" or "idempotency discard"`, requireCommitted(events[0]))
		}
		if err := requireCommitted(events[0]); err != nil {
			return triage.Record{}, fmt.Errorf("there is no key to delete: %w", err)
		}
		return events[0], nil
	}

	search, err := a.searchID(db, key)
	if err != nil {
		return triage.Record{}, err
	}
	if len(search.matches) == 0 {
		return triage.Record{}, a.notFound(command, search)
	}
	committed := search.committedMatches()
	if len(committed) == 0 {
		return triage.Record{}, fmt.Errorf("nothing was deleted: %w", requireCommitted(search.matches[0]))
	}
	gaps, err := a.searchGaps(command.Context(), search)
	if err != nil {
		return triage.Record{}, err
	}
	a.printCommands(command, "forget", committed)
	printNotes(command, gaps...)
	return triage.Record{}, fmt.Errorf("nothing was deleted, because %q is not an exact stored ID: see the suggestions above", key.EventID)
}
