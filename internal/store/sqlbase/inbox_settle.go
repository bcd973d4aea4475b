package sqlbase

import (
	"context"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OrderingKeysOf implements store.Inbox.
func (i Inbox) OrderingKeysOf(ctx context.Context, e store.Executor, events store.Events) ([]string, error) {
	where := isOneOf(events)
	query := "SELECT DISTINCT COALESCE(ordering_key, '') FROM " + i.Name + ForcePrimaryKey + " WHERE " + where.SQL
	var keys []string
	err := e.Query(ctx, store.AppendTo(&keys), query, where.args...)
	return keys, i.WrapError("find the messages of settled events", err)
}

// DeleteUnreserved implements store.Inbox.
func (i Inbox) DeleteUnreserved(ctx context.Context, e store.Executor, events store.Events) error {
	where := isOneOf(events).and(isDead.or(Condition{SQL: "NOT (running AND " + i.isNotDue().SQL + ")"}))
	_, err := e.Exec(ctx, i.DeleteByKey+" WHERE "+where.SQL, where.args...)
	return i.WrapError("delete the messages of settled events", err)
}

// ResumeFirst implements store.Inbox. It takes two statements, because MySQL's UPDATE cannot read its own table.
func (i Inbox) ResumeFirst(ctx context.Context, e store.Executor, sequence store.Sequence) error {
	const operation = "resume a held message"
	query := "SELECT event_id FROM " + i.Name + i.OrderHint + whereSequence + " ORDER BY ordering_position, event_id LIMIT 1"
	var first []string
	if err := e.Query(ctx, store.AppendTo(&first), query, sequence.OrderingKey, sequence.Source); err != nil || len(first) == 0 {
		return i.WrapError(operation, err)
	}
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = " + i.Now + ", held_until = NULL" +
		" WHERE event_id = ? AND source = ? AND (" + isHeld + " OR NOT running AND NOT (" + i.isNotDue().SQL + "))"
	_, err := e.Exec(ctx, update, first[0], sequence.Source)
	return i.WrapError(operation, err)
}

// isOneOf returns the condition that a message belongs to one of the events.
func isOneOf(events store.Events) Condition {
	listed := Condition{SQL: "event_id IN (?" + strings.Repeat(", ?", len(events.IDs)-1) + ")"}
	for _, id := range events.IDs {
		listed.args = append(listed.args, id)
	}
	return listed.and(unindexedSourceIs(events.Source))
}
