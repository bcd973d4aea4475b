package postgres

import (
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// lockShortagePause is how long batches claim without advisory locks after the server has run out of them.
const lockShortagePause = time.Minute

// ClaimBatch implements store.Tx. One statement inserts the free keys, and another looks up the rest. A key that
// neither returns is locked.
func (t *baseTx) ClaimBatch(source string, keys []store.BatchKey) ([]store.KeyState, error) {
	t.batchSize = len(keys)
	batch := keyBatch{source: source, keys: keys, states: make([]store.KeyState, len(keys))}
	if err := t.insertBatch(batch); err != nil {
		return nil, err
	}
	if err := t.findBatch(batch); err != nil {
		return nil, err
	}
	return batch.states, nil
}

// keyBatch is the keys of one ClaimBatch, and what is known about each.
type keyBatch struct {
	source string
	keys   []store.BatchKey
	states []store.KeyState
}

func (b keyBatch) set(eventID string, state store.KeyState) error {
	compare := func(key store.BatchKey, id string) int { return strings.Compare(key.EventID, id) }
	i, found := slices.BinarySearchFunc(b.keys, eventID, compare)
	if !found {
		return fmt.Errorf("the database returned event %q, which is not in the batch; a trigger may have changed its ID", eventID)
	}
	b.states[i] = state
	return nil
}

// unclaimedIDs returns the event IDs of the keys that have not been claimed, one per line.
func (b keyBatch) unclaimedIDs() string {
	ids := make([]string, 0, len(b.keys))
	for i, key := range b.keys {
		if b.states[i].Status != store.Claimed {
			ids = append(ids, key.EventID)
		}
	}
	return strings.Join(ids, "\n")
}

// digests returns the concatenated digests.
func (b keyBatch) digests() []byte {
	digests := make([]byte, 0, len(b.keys)*len(b.keys[0].Digest))
	for _, key := range b.keys {
		digests = append(digests, key.Digest...)
	}
	return digests
}

// lockNumbers returns the keys' lock numbers, separated by spaces.
func (b keyBatch) lockNumbers() string {
	const longestNumber = len("-9223372036854775808 ")
	numbers := make([]byte, 0, len(b.keys)*longestNumber)
	for i, key := range b.keys {
		if i > 0 {
			numbers = append(numbers, ' ')
		}
		numbers = strconv.AppendInt(numbers, lockNumber(b.source, key.EventID), 10)
	}
	return string(numbers)
}

func (t *baseTx) insertBatch(batch keyBatch) error {
	locks := &t.store.locks
	takesLocks := !t.skipLocks && time.Now().Unix() > locks.pausedUntil.Load()
	lockNumbers := ""
	if takesLocks {
		lockNumbers = batch.lockNumbers()
	}
	scan := func(rows *sql.Rows) error {
		var claimedAt hexTime
		var eventID base64Bytes
		if err := rows.Scan(&claimedAt, &eventID); err != nil {
			return err
		}
		return batch.set(string(eventID), store.ClaimedAt(time.Time(claimedAt)))
	}
	statements, source, ids := t.store.sql.For(batch.source, batch.unclaimedIDs())
	err := t.queryClaim("claim keys", scan, t.claimStatements(statements).ClaimBatch,
		source, ids, batch.digests(), t.retention.Microseconds(), len(batch.keys[0].Digest), lockNumbers)
	if takesLocks && SQLState(err) == "53200" { // out_of_memory
		locks.pausedUntil.Store(time.Now().Add(lockShortagePause).Unix())
		t.executor.Logger.Warn(t.ctx, "idempotency: the server has no locks left, so batches claim without for a minute: raise max_locks_per_transaction")
		return store.RetryTx(err)
	}
	return err
}

// findBatch looks up the keys that were not claimed, if there are any.
func (t *baseTx) findBatch(batch keyBatch) error {
	isUnclaimed := func(state store.KeyState) bool { return state.Status != store.Claimed }
	if !slices.ContainsFunc(batch.states, isUnclaimed) {
		return nil
	}
	scan := func(rows *sql.Rows) error {
		var eventID base64Bytes
		var row store.Row
		if err := rows.Scan(&eventID, (*base64Bytes)(&row.Digest), (*hexTime)(&row.ClaimedAt), &row.Complete); err != nil {
			return err
		}
		return batch.set(string(eventID), store.StoredAs(row))
	}
	statements, source, ids := t.store.sql.For(batch.source, batch.unclaimedIDs())
	return t.executor.Query(t.ctx, "look up keys", scan, statements.LookupBatch, source, ids)
}
