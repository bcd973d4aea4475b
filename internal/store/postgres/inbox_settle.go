package postgres

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OrderingKeysOf implements store.Inbox.
func (i inbox) OrderingKeysOf(ctx context.Context, e store.Executor, events store.Events) ([]string, error) {
	var p params
	query := `SELECT ` + encodedText("ordering_key") + ` FROM (SELECT DISTINCT ordering_key FROM ` + i.name + `
  WHERE ` + p.isOneOf(events) + `) AS found`
	keys, err := collectRows(ctx, e.Conn, scanEncodedText, query, p.args...)
	return keys, i.wrapError("find the messages of settled events", err)
}

// DeleteUnreserved implements store.Inbox.
func (i inbox) DeleteUnreserved(ctx context.Context, e store.Executor, events store.Events) error {
	var p params
	query := `DELETE FROM ` + i.name + ` WHERE ` + p.isOneOf(events) + ` AND NOT (running AND ` + isNotDueUnindexed + `)`
	_, err := e.Exec(ctx, query, p.args...)
	return i.wrapError("delete the messages of settled events", err)
}

// ResumeFirst implements store.Inbox.
func (i inbox) ResumeFirst(ctx context.Context, e store.Executor, sequence store.Sequence) error {
	head, err := i.Head(ctx, e, sequence, 1)
	if err != nil || len(head) == 0 {
		return err
	}
	var p params
	first := store.Key{Source: sequence.Source, EventID: head.First().EventID}
	query := `UPDATE ` + i.name + ` SET run_at = statement_timestamp(), held_until = NULL
WHERE ` + p.isEvent(first) + ` AND (` + isHeld + ` OR NOT running AND ` + isActive + `)`
	_, err = e.Exec(ctx, query, p.args...)
	return i.wrapError("resume a held message", err)
}

// isOneOf returns the condition that a message belongs to one of the events. OFFSET 0 makes Citus send the list to the shards.
func (p *params) isOneOf(events store.Events) string {
	given := `SELECT jsonb_array_elements_text(` + p.add(canonjson.ASCII(events.IDs), "text::jsonb") + `) OFFSET 0`
	return isAmong("event_id", given) + ` AND source = ` + p.text(events.Source)
}
