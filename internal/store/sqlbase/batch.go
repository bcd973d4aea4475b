package sqlbase

import (
	"context"
	"database/sql"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Batch is the keys of one store.Tx.ClaimBatch, and what is known about each. Every key starts as store.Locked.
type Batch struct {
	source string
	keys   []store.BatchKey
	states []store.KeyState
}

// NewBatch returns a batch of keys, which must be sorted by event ID.
func NewBatch(source string, keys []store.BatchKey) *Batch {
	return &Batch{source: source, keys: keys, states: make([]store.KeyState, len(keys))}
}

// States returns one state per key, in the order of the keys.
func (b *Batch) States() []store.KeyState { return b.states }

// Unresolved returns the keys that are neither claimed nor known to have a row. The caller must not modify them.
func (b *Batch) Unresolved() []store.BatchKey {
	isResolved := func(state store.KeyState) bool { return state.Status != store.Locked }
	if !slices.ContainsFunc(b.states, isResolved) {
		return b.keys
	}
	var unresolved []store.BatchKey
	for i, key := range b.keys {
		if b.states[i].Status == store.Locked {
			unresolved = append(unresolved, key)
		}
	}
	return unresolved
}

// MarkClaimed records that the transaction has inserted the given keys.
func (b *Batch) MarkClaimed(keys []store.BatchKey, claimedAt time.Time) {
	for _, key := range keys {
		b.set(key.EventID, store.ClaimedAt(claimedAt))
	}
}

func (b *Batch) set(eventID string, state store.KeyState) {
	compare := func(key store.BatchKey, id string) int { return strings.Compare(key.EventID, id) }
	if i, found := slices.BinarySearchFunc(b.keys, eventID, compare); found {
		b.states[i] = state
	}
}

// EventIDs returns the event ID of each key.
func EventIDs(keys []store.BatchKey) []string {
	ids := make([]string, len(keys))
	for i, key := range keys {
		ids[i] = key.EventID
	}
	return ids
}

// FindBatch looks up the batch's unresolved keys, if there are any, and marks those that have a row as store.Stored.
func (t Table) FindBatch(ctx context.Context, e store.Executor, batch *Batch, suffix string) error {
	unresolved := batch.Unresolved()
	if len(unresolved) == 0 {
		return nil
	}
	scan := func(rows *sql.Rows) error {
		var eventID string
		var row store.Row
		if err := rows.Scan(&eventID, &row.Digest, (*Time)(&row.ClaimedAt), &row.Complete); err != nil {
			return err
		}
		batch.set(eventID, store.StoredAs(row))
		return nil
	}
	query := lookupBatchStatement(t.Name, len(unresolved)) + suffix
	err := e.Query(ctx, scan, query, KeyArgs(batch.source, EventIDs(unresolved))...)
	return t.WrapError("look up keys", err)
}
