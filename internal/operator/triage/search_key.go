package triage

import (
	"context"
	"strings"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A digest mismatch keeps its ordering key and loses its position. On PostgreSQL and SQLite, the index of ordering keys then
// omits it. Counts and actions have the database check every row for such messages. Listings check fewer, because they run
// for any text that an operator searches for.

// isByOrderingKey reports whether the queries select the ordering key. An event ID is more selective.
func (s Selection) isByOrderingKey() bool { return s.OrderingKey != "" && s.EventID == "" }

// canStore reports whether the table could contain an ordering key. Otherwise a query for it would fail.
func canStore(orderingKey string) bool {
	return utf8.ValidString(orderingKey) && !strings.ContainsRune(orderingKey, 0)
}

// ofOrderingKey calls read with a scope that includes the selection's ordering key, if the table could contain that.
func ofOrderingKey(selection Selection, read func(store.Scope) events) events {
	if !canStore(selection.OrderingKey) {
		return noEvents
	}
	scope := selection.scope()
	scope.OrderingKey = selection.OrderingKey
	return read(scope)
}

// candidatesFor returns the selection that List reads. If the index lacks its ordering key, the first page checks only the
// newest MaxScanned dead letters, and is partial if there are more.
func (t Triage) candidatesFor(ctx context.Context, selection Selection, before Cursor) (Selection, error) {
	isNewSearch := selection.isByOrderingKey() && selection.Kinds&DeadLetters != 0 && before.IsZero()
	if !isNewSearch {
		return selection, nil
	}
	if !canStore(selection.OrderingKey) {
		return Selection{}, nil
	}
	isIndexed, err := t.inbox.HasPositions(ctx, t.pool, selection.OrderingKey)
	if !isIndexed {
		selection.Kinds = DeadLetters
		selection.OrderingKey = ""
	}
	return selection, err
}

// firstOfOrderingKey looks for mismatches only among the failing messages. It therefore omits one that was retried after its
// event's key had been deleted, and is now held. For an unknown key, it checks only the first of them.
func (t Triage) firstOfOrderingKey(ctx context.Context, selection Selection, limit int) (Page, error) {
	if !canStore(selection.OrderingKey) {
		return Page{}, nil
	}
	scope := selection.scope()
	scope.OrderingKey = selection.OrderingKey
	ordered, err := messageEvents(t.inbox.PendingInOrder(ctx, t.pool, scope, store.MessageID{}, 0, limit+1))
	if err != nil {
		return Page{}, err
	}
	if len(ordered) == 0 {
		return t.firstFailing(ctx, selection, limit), nil
	}
	page := Page{Events: ordered[:min(len(ordered), limit)], Partial: len(ordered) > limit}

	ctx, cancel := context.WithTimeout(ctx, failingTimeout)
	defer cancel()
	scope.Failed = true
	if page.Partial { // A later source may have the same key.
		failing, err := messageEvents(t.inbox.PendingInOrder(ctx, t.pool, scope, store.MessageID{}, 0, limit))
		page.Events = union(page.Events, failing)
		page.MayOmitFailing = len(failing) == limit || err != nil
	}
	mismatches, err := messageEvents(t.inbox.PendingWithoutPosition(ctx, t.pool, scope))
	page.Events = union(page.Events, mismatches)
	page.MayOmitFailing = page.MayOmitFailing || err != nil
	page.Partial = page.Partial || page.MayOmitFailing
	return page, nil
}

func (t Triage) pendingOfOrderingKey(ctx context.Context, selection Selection) events {
	if selection.Kinds&AllPending == 0 {
		return noEvents
	}
	return ofOrderingKey(selection, func(scope store.Scope) events {
		ordered := inPages(Event{}, func(last Event) ([]Event, error) {
			return messageEvents(t.inbox.PendingInOrder(ctx, t.pool, scope, last.messageID(), last.orderingPosition, rowsPerQuery))
		})
		return concat(ordered, t.pendingWithoutPosition(ctx, scope))
	})
}

func (t Triage) pendingWithoutPosition(ctx context.Context, scope store.Scope) events {
	return func(yield func(Event, error) bool) {
		messages, err := t.inbox.PendingWithoutPosition(ctx, t.pool, scope)
		if err != nil {
			yield(Event{}, err)
			return
		}
		for _, message := range messages {
			if !yield(messageEvent(message), nil) {
				return
			}
		}
	}
}
