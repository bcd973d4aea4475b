package main

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// maxFoundMessages is the limit of Triage.FindMessages.
const maxFoundMessages = 100

// messagesOf returns the messages that have exactly this key: the pending ones, then the dead letters, each oldest first.
func (a *application) messagesOf(ctx context.Context, key store.Key) ([]triage.Event, error) {
	found, err := a.triage.FindMessages(ctx, key)
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(found, func(a, b triage.Event) int { return a.FirstAt.Compare(b.FirstAt) })
	var pending, dead []triage.Event
	for _, message := range found {
		switch {
		case message.Key != key:
		case message.State == triage.Pending:
			pending = append(pending, message)
		default:
			dead = append(dead, message)
		}
	}
	return append(pending, dead...), nil
}

// findCandidateMessages returns the messages whose first component or provider's ID is the wanted ID.
func (a *application) findCandidateMessages(ctx context.Context, search *idSearch) ([]triage.Event, error) {
	tables, err := a.triage.Tables(ctx)
	if err != nil || tables.Inbox != nil {
		return nil, err
	}
	wanted := search.wanted
	found, err := a.triage.FindMessages(ctx, wanted)
	search.inboxTruncated = len(found) == maxFoundMessages
	mayEndWithID := wanted.Source == "" || isSourceOf(wanted.Source, "shopify")
	if err != nil || len(found) > 0 || !mayEndWithID {
		return found, err
	}

	selection := triage.Selection{Kinds: triage.DeadLetters, Source: wanted.Source, IDContains: " " + wanted.EventID}
	dead, deadErr := a.triage.List(ctx, selection, triage.Cursor{}, maxCandidates)
	pending, pendingErr := a.triage.ListPending(ctx, selection, maxCandidates)
	search.inboxTruncated = dead.Partial || pending.Partial || len(dead.Events) == maxCandidates || len(pending.Events) == maxCandidates
	hasOtherID := func(message triage.Event) bool { return providerID(message.Key) != wanted.EventID }
	return slices.DeleteFunc(slices.Concat(pending.Events, dead.Events), hasOtherID), errors.Join(deadErr, pendingErr)
}
