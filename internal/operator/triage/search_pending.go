package triage

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// failingTimeout limits a search for the failing messages of a large backlog. It is longer than a store's limit for one statement.
const failingTimeout = 6 * time.Second

// ListPending returns the selected messages among the MaxScanned that are due first, and among as many that have failed. They
// are in the order of their next attempts, except that the held ones come last. With an ordering key, it returns the first
// MaxScanned of that key instead, in its order.
//
// It reads more only if wanted is higher. It ignores selection.Kinds, and applies Since and Until to the receipt. The page has no Next.
func (t Triage) ListPending(ctx context.Context, selection Selection, wanted int) (Page, error) {
	selection = selection.ByReceipt()
	selection.Kinds = AllPending
	read := t.firstPending
	if selection.isByOrderingKey() {
		read = t.firstOfOrderingKey
	}
	page, err := read(ctx, selection, min(max(wanted, MaxScanned), math.MaxInt-1))
	if err != nil {
		return Page{}, err
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return Page{}, ctx.Err()
	}
	page.Events = slices.DeleteFunc(page.Events, func(message Event) bool { return !selection.matchesRest(message) })
	return page, nil
}

func (t Triage) firstPending(ctx context.Context, selection Selection, limit int) (Page, error) {
	page, err := t.dueFirst(ctx, selection.scope(), limit)
	if err != nil {
		return Page{}, err
	}
	if page.Partial {
		failing := t.firstFailing(ctx, selection, limit)
		page.MayOmitFailing = failing.MayOmitFailing
		page.Events = union(page.Events, failing.Events)
	}
	page.Events = heldLast(page.Events)
	return page, nil
}

// firstFailing reports an error in the page, because its query can time out in a backlog that the others can list.
func (t Triage) firstFailing(ctx context.Context, selection Selection, limit int) Page {
	scope := selection.scope()
	scope.Failed = true
	page, err := t.dueFirst(ctx, scope, limit)
	page.Partial = page.Partial || err != nil
	page.MayOmitFailing = page.Partial
	return page
}

func (t Triage) dueFirst(ctx context.Context, scope store.Scope, limit int) (Page, error) {
	messages, err := messageEvents(t.inbox.Pending(ctx, t.pool, scope, limit+1))
	return Page{Events: messages[:min(len(messages), limit)], Partial: len(messages) > limit}, err
}

// union appends the messages of second that first lacks.
func union(first, second []Event) []Event {
	seen := make(map[store.MessageID]bool, len(first))
	for _, message := range first {
		seen[message.messageID()] = true
	}
	return append(first, slices.DeleteFunc(second, func(message Event) bool { return seen[message.messageID()] })...)
}

func heldLast(messages []Event) []Event {
	var held []Event
	for _, message := range messages {
		if message.isInHeldGroup() {
			held = append(held, message)
		}
	}
	return append(slices.DeleteFunc(messages, Event.isInHeldGroup), held...)
}

// pending returns the messages of one source after another, by their next attempt. One that is postponed meanwhile is
// repeated, and one that is brought forward may be missed. Neither applies to an ordering key, which is read in its order.
func (t Triage) pending(ctx context.Context, selection Selection) events {
	if selection.isByOrderingKey() {
		return t.pendingOfOrderingKey(ctx, selection)
	}
	scope := selection.scope()
	scope.HasError = selection.ErrorContains != ""
	// A hold clears the time of a failure and keeps its error. The message is then held, due or running until it fails again.
	scope.Failed = scope.HasError && selection.Kinds&AllPending == Waiting
	return t.pendingWithin(ctx, selection.Kinds, scope)
}

// failingFirst is pending for a caller that stops early.
func (t Triage) failingFirst(ctx context.Context, selection Selection) events {
	if selection.isByOrderingKey() {
		return t.pendingOfOrderingKey(ctx, selection)
	}
	failed := selection.scope()
	failed.Failed = true
	others := only(t.pendingWithin(ctx, selection.Kinds, selection.scope()), func(message Event) bool { return message.FailedAt.IsZero() })
	return concat(t.pendingWithin(ctx, selection.Kinds, failed), others)
}

func (t Triage) pendingWithin(ctx context.Context, kinds Kinds, scope store.Scope) events {
	if kinds&AllPending == 0 {
		return noEvents
	}
	if scope.Source != "" {
		scope.NotDue = kinds&Due == 0
		return inPages(Event{}, func(last Event) ([]Event, error) {
			return messageEvents(t.inbox.PendingAfter(ctx, t.pool, scope, last.position(), rowsPerQuery))
		})
	}
	return lazily(func() (events, error) {
		sources, err := t.inbox.Backlog(ctx, t.pool)
		var sequences []events
		for _, source := range sources {
			if source.Pending > 0 {
				scope.Source = source.Source
				sequences = append(sequences, t.pendingWithin(ctx, kinds, scope))
			}
		}
		return concat(sequences...), err
	})
}
