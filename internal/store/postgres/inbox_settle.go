package postgres

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Settle implements store.Inbox. It fails if it cannot see the messages, because one of them may be running.
func (i inbox) Settle(ctx context.Context, e store.Executor, events store.Events) error {
	return i.keys.session.outsideAPIRole(ctx, e, "DELETE FROM "+i.name, nil, func(ctx context.Context, e store.Executor) error {
		query := `SELECT 1 FROM pg_catalog.pg_class t WHERE t.oid = ` + regclass(i.table) + ` AND ` + belongsToKeys(i.keys.table)
		if rows, err := store.ReadCatalog(ctx, e.Conn)(query); err != nil || len(rows) == 0 {
			return err
		}
		if err := i.checkVisible(ctx, e); err != nil {
			return err
		}
		return store.DeleteSettled(ctx, e, i, events)
	})
}

// OrderingKeysOf implements store.Settler.
func (i inbox) OrderingKeysOf(ctx context.Context, e store.Executor, events store.Events) ([]string, error) {
	var p params
	query := `SELECT ` + encodedText("ordering_key") + ` FROM (SELECT DISTINCT ordering_key FROM ` + i.name + `
  WHERE ` + p.isOneOf(events) + `) AS found`
	keys, err := collectRows(ctx, e.Conn, scanEncodedText, query, p.args...)
	return keys, i.wrapError("find the messages of settled events", err)
}

// DeleteUnreserved implements store.Settler.
func (i inbox) DeleteUnreserved(ctx context.Context, e store.Executor, events store.Events) error {
	var p params
	query := `DELETE FROM ` + i.name + ` WHERE ` + p.isOneOf(events) + ` AND NOT (running AND ` + isNotDueUnindexed + `)`
	_, err := e.Exec(ctx, query, p.args...)
	return i.wrapError("delete the messages of settled events", err)
}

// FirstOf implements store.Settler.
func (i inbox) FirstOf(ctx context.Context, e store.Executor, sequence store.Sequence) (string, error) {
	head, err := i.Head(ctx, e, sequence, 1)
	return head.First().EventID, err
}

// MakeDue implements store.Settler.
func (i inbox) MakeDue(ctx context.Context, e store.Executor, key store.Key) error {
	var p params
	query := `UPDATE ` + i.name + ` SET run_at = statement_timestamp(), held_until = NULL
WHERE ` + p.isEvent(key) + ` AND (` + isHeld + ` OR NOT running AND ` + isActive + `)`
	_, err := e.Exec(ctx, query, p.args...)
	return i.wrapError("resume a held message", err)
}

// isOneOf returns the condition that a message belongs to one of the events. OFFSET 0 makes Citus send the list to the shards.
func (p *params) isOneOf(events store.Events) string {
	given := `SELECT jsonb_array_elements_text(` + p.add(canonjson.ASCII(events.IDs), "text::jsonb") + `) OFFSET 0`
	return isAmong("event_id", given) + ` AND source = ` + p.text(events.Source)
}
