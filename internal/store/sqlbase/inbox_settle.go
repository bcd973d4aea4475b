package sqlbase

import (
	"context"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Settle implements store.Inbox.
func (i Inbox) Settle(ctx context.Context, e store.Executor, events store.Events) error {
	return store.DeleteSettled(ctx, e, i, events)
}

// OrderingKeysOf implements store.Settler. A plain read would miss the messages that are newer than the transaction's snapshot.
func (i Inbox) OrderingKeysOf(ctx context.Context, e store.Executor, events store.Events) ([]string, error) {
	where := isOneOf(events)
	query := "SELECT DISTINCT COALESCE(ordering_key, '') FROM " + i.Name + ForcePrimaryKey + " WHERE " + where.SQL + i.ForUpdate
	var keys []string
	err := e.Query(ctx, store.AppendTo(&keys), query, where.args...)
	return keys, i.WrapError("find the messages of settled events", err)
}

// DeleteUnreserved implements store.Settler.
func (i Inbox) DeleteUnreserved(ctx context.Context, e store.Executor, events store.Events) error {
	where := isOneOf(events).and(isDead.or(Condition{SQL: "NOT (running AND " + i.isNotDue().SQL + ")"}))
	_, err := e.Exec(ctx, i.DeleteByKey+" WHERE "+where.SQL, where.args...)
	return i.WrapError("delete the messages of settled events", err)
}

// FirstOf implements store.Settler.
func (i Inbox) FirstOf(ctx context.Context, e store.Executor, sequence store.Sequence) (eventID string, err error) {
	query := "SELECT event_id FROM " + i.Name + i.OrderHint + whereSequence + " ORDER BY ordering_position, event_id LIMIT 1"
	err = e.Query(ctx, scanInto(&eventID), query, sequence.OrderingKey, sequence.Source)
	return eventID, i.WrapError("find the first message of an ordering key", err)
}

// MakeDue implements store.Settler.
func (i Inbox) MakeDue(ctx context.Context, e store.Executor, key store.Key) error {
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = " + i.Now + ", held_until = NULL" +
		" WHERE event_id = ? AND source = ? AND (" + isHeld + " OR NOT running AND NOT (" + i.isNotDue().SQL + "))"
	_, err := e.Exec(ctx, update, key.EventID, key.Source)
	return i.WrapError("resume a held message", err)
}

// isOneOf returns the condition that a message belongs to one of the events.
func isOneOf(events store.Events) Condition {
	listed := Condition{SQL: "event_id IN (?" + strings.Repeat(", ?", len(events.IDs)-1) + ")"}
	for _, id := range events.IDs {
		listed.args = append(listed.args, id)
	}
	return listed.and(unindexedSourceIs(events.Source))
}
