package storetest

import (
	"fmt"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// batchOf returns the keys of the test's source for sorted event IDs.
func (f *fixture) batchOf(eventIDs []string) []store.BatchKey {
	keys := make([]store.BatchKey, len(eventIDs))
	for i, eventID := range eventIDs {
		keys[i] = store.BatchKey{EventID: eventID, Digest: digestOf(f.key(eventID))}
	}
	return keys
}

func (a *attempt) claimBatch(eventIDs []string) []store.KeyState {
	a.f.Helper()
	states, err := a.ClaimBatch(a.f.source, a.f.batchOf(eventIDs))
	a.f.noError("ClaimBatch", err)
	if len(states) != len(eventIDs) {
		a.f.Fatalf("ClaimBatch: got %d states, want %d", len(states), len(eventIDs))
	}
	return states
}

func claimBatchOfOne(tx store.Tx, key store.Key) (store.KeyState, error) {
	states, err := tx.ClaimBatch(key.Source, []store.BatchKey{{EventID: key.EventID, Digest: digestOf(key)}})
	if err != nil {
		return store.KeyState{}, err
	}
	return states[0], nil
}

func statusesOf(states []store.KeyState) []store.KeyStatus {
	statuses := make([]store.KeyStatus, len(states))
	for i, state := range states {
		statuses[i] = state.Status
	}
	return statuses
}

func testClaimBatchMixedStates(f *fixture) {
	eventIDs := similarTexts()
	slices.Sort(eventIDs)
	stored := make(map[string]store.Row)
	for i := 1; i < len(eventIDs); i += 3 {
		key := f.key(eventIDs[i])
		stored[key.EventID] = completeRow(key, f.deliver(key).ClaimedAt, store.Response{}) // A batch reads no responses.
	}
	f.deliver(store.Key{Source: f.source + "2", EventID: eventIDs[0]})

	// The first transaction rolls back, so the second one finds the same states.
	tx := f.begin()
	rolledBack := tx.claimBatch(eventIDs)
	tx.rollback()
	f.wantNoRow(f.key(eventIDs[0]))
	tx = f.begin()
	states := tx.claimBatch(eventIDs)
	wantSlice(f, "statuses after a rollback", statusesOf(states), statusesOf(rolledBack))
	f.exec(tx.Conn(), insertEffect, "effect")
	tx.commit(f.key(eventIDs[1]), store.Response{}) // Any key of the batch will do, even a stored one.
	f.wantEffects("effect")

	for i, eventID := range eventIDs {
		key := f.key(eventID)
		record := f.mustGet(key)
		if row, ok := stored[eventID]; ok {
			f.wantStored(key.String(), states[i], row)
			f.wantBytes(key.String()+": Body", record.Body, responseOf(key).Body)
			continue
		}
		wantEqual(f, key.String(), states[i].Status, store.Claimed)
		f.wantRow(key.String(), states[i].Row, store.Row{ClaimedAt: record.ClaimedAt})
		f.wantRetention(key, defaultRetention)
	}
}

func (f *fixture) wantRetention(key store.Key, want time.Duration) {
	f.Helper()
	record := f.mustGet(key)
	if record.ExpiresAt == nil {
		f.Errorf("%v: got no expiry time, want one", key)
		return
	}
	wantEqual(f, key.String()+": retention", record.ExpiresAt.Sub(record.ClaimedAt), want)
}

func testClaimBatchLockedKeys(f *fixture) {
	f.deliver(f.key("c"))
	holder := f.begin()
	holder.claimBatch([]string{"b", "e"})
	f.wantClaimWhileHeld(f.key("b"), store.Locked)

	eventIDs := []string{"a", "b", "c", "d", "e"}
	tx := f.newRivalCall().begin()
	if !f.store.HasRowLocks() {
		_, err := tx.ClaimBatch(f.source, f.batchOf(eventIDs))
		f.wantLockTimeout("ClaimBatch", err)
		return
	}
	want := []store.KeyStatus{store.Claimed, store.Locked, store.Stored, store.Claimed, store.Locked}
	wantSlice(f, "ClaimBatch", statusesOf(tx.claimBatch(eventIDs)), want)
	tx.commit(f.key("a"), store.Response{})
	holder.rollback()

	want = []store.KeyStatus{store.Stored, store.Claimed, store.Stored, store.Stored, store.Claimed}
	wantSlice(f, "ClaimBatch after the holder's rollback", statusesOf(f.begin().claimBatch(eventIDs)), want)
}

func testClaimBatchSizes(f *fixture) {
	for _, size := range []int{1, store.MaxBatch} {
		eventIDs := make([]string, size)
		for i := range eventIDs {
			eventIDs[i] = fmt.Sprintf("%04d of %d", i, size)
		}
		tx := f.begin()
		claimed := tx.claimBatch(eventIDs)
		tx.commit(f.key(eventIDs[0]), store.Response{})
		tx = f.begin()
		duplicates := tx.claimBatch(eventIDs)
		tx.rollback()

		for i, eventID := range eventIDs {
			wantEqual(f, eventID, claimed[i].Status, store.Claimed)
			f.wantStored(eventID, duplicates[i], completeRow(f.key(eventID), claimed[i].Row.ClaimedAt, store.Response{}))
			if f.Failed() {
				return
			}
		}
	}
}
