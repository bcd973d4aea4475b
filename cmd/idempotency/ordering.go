package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// redeliveryAdvice is for a webhook that was stored without its ordering key.
const redeliveryAdvice = "To process such an event with its ordering key, fix the cause and have the provider redeliver it instead."

// addOrderingKeyFlag adds --ordering-key, which takes one valid key and does not trim it.
func addOrderingKeyFlag(command *cobra.Command, target *string, usage string) {
	command.Flags().Func("ordering-key", usage, func(key string) error {
		*target = key
		return checkOrderingKey(key)
	})
}

// checkOrderingKey applies the rules for a source, as the inbox does.
func checkOrderingKey(key string) error {
	if invalid, ok := errors.AsType[*idempotency.InvalidKeyError](idempotency.ValidateKey(key, "x")); ok {
		return fmt.Errorf(`the value %s. Copy the key from "idempotency list --pending" or "idempotency list --dead"`, invalid.Reason)
	}
	return nil
}

// suggestOrderingKey prints the command that lists a key's messages, if the user has typed that key in the place of an ID.
func (a *application) suggestOrderingKey(command *cobra.Command, typed store.Key) {
	if sequence, found := a.findOrderingKey(command.Context(), typed); found {
		purpose := fmt.Sprintf("%q is an ordering key. List its unprocessed messages", sequence.OrderingKey)
		printSuggestions(command, []suggestion{{purpose: purpose, line: a.orderingKeyLine("list", sequence)}})
	}
}

// findOrderingKey reports whether an ID, as typed or trimmed, is the ordering key of a message. The source may be empty.
func (a *application) findOrderingKey(ctx context.Context, typed store.Key) (store.Sequence, bool) {
	for _, key := range slices.Compact([]store.Key{typed, trimKey(typed)}) {
		sequence := store.Sequence{Source: key.Source, OrderingKey: key.EventID}
		if checkOrderingKey(sequence.OrderingKey) == nil && a.hasMessages(ctx, sequence) {
			return sequence, true
		}
	}
	return store.Sequence{}, false
}

// hasMessages returns false after an error, which only loses a hint.
func (a *application) hasMessages(ctx context.Context, sequence store.Sequence) bool {
	tables, err := a.triage.Tables(ctx)
	if err != nil || tables.Inbox != nil {
		return false
	}
	selection := triage.Selection{Kinds: triage.DeadLetters, Source: sequence.Source, OrderingKey: sequence.OrderingKey}
	if pending, _ := a.triage.ListPending(ctx, selection, 1); len(pending.Events) > 0 {
		return true
	}
	dead, _ := a.triage.List(ctx, selection, triage.Cursor{}, 1)
	return len(dead.Events) > 0
}

// sequencesOf returns the ordering keys of an event's messages. Each payload can have a different one.
func sequencesOf(event triage.Record) []store.Sequence {
	var sequences []store.Sequence
	for _, message := range event.Messages {
		if hasOrderingKey(message) && !slices.Contains(sequences, message.Sequence()) {
			sequences = append(sequences, message.Sequence())
		}
	}
	return sequences
}

func hasOrderingKey(event triage.Event) bool { return event.OrderingKey != "" }

// sharedKeyNote warns that the matches of --ordering-key are in several sources, where it may mean different entities.
func sharedKeyNote(key string, matches triage.Summary) string {
	sources := matches.Sources()
	if key == "" || len(sources) < 2 {
		return ""
	}
	return fmt.Sprintf("This ordering key matches in %s: %s. To select one, add --source.", quantity(int64(len(sources)), "source"), describeSources(sources))
}

// addOrderingKeyColumn appends each event's ordering key to its ID, unless no event has one. rows has a header, and then a row for
// each event. Keys are quoted for the shell, so that they can be copied to --ordering-key.
func addOrderingKeyColumn(rows [][]string, events []triage.Event) {
	if !slices.ContainsFunc(events, hasOrderingKey) {
		return
	}
	const idColumn = 2
	idWidth := 0
	for _, row := range rows {
		idWidth = max(idWidth, displayWidth(row[idColumn]))
	}
	rows[0][idColumn] = pad(rows[0][idColumn], idWidth) + "ordering key"
	for i, row := range rows[1:] {
		if hasOrderingKey(events[i]) {
			row[idColumn] = pad(row[idColumn], idWidth) + sanitize.ShellWord(events[i].OrderingKey)
		}
	}
}
