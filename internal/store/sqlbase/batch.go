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

// UnresolvedOf is Unresolved for some of the batch's keys.
func (b *Batch) UnresolvedOf(keys []store.BatchKey) []store.BatchKey {
	return slices.DeleteFunc(slices.Clone(keys), func(key store.BatchKey) bool {
		i, _ := b.indexOf(key.EventID)
		return b.states[i].Status != store.Locked
	})
}

// MarkClaimed records that the transaction has inserted the given keys.
func (b *Batch) MarkClaimed(keys []store.BatchKey, claimedAt time.Time) {
	for _, key := range keys {
		b.set(key.EventID, store.ClaimedAt(claimedAt))
	}
}

func (b *Batch) set(eventID string, state store.KeyState) {
	if i, found := b.indexOf(eventID); found {
		b.states[i] = state
	}
}

func (b *Batch) indexOf(eventID string) (index int, found bool) {
	compare := func(key store.BatchKey, id string) int { return strings.Compare(key.EventID, id) }
	return slices.BinarySearchFunc(b.keys, eventID, compare)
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
	return t.FindKeys(ctx, e, batch, batch.Unresolved(), suffix)
}

// FindKeys is FindBatch for some of the unresolved keys.
func (t Table) FindKeys(ctx context.Context, e store.Executor, batch *Batch, keys []store.BatchKey, suffix string) error {
	if len(keys) == 0 {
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
	query := LookupBatchStatement(t.Name, len(keys)) + suffix
	err := e.Query(ctx, scan, query, KeyArgs(batch.source, EventIDs(keys))...)
	return t.WrapError("look up keys", err)
}
