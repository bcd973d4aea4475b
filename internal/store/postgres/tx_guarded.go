package postgres

import (
	"crypto/sha256"
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A key that is held without a lock can be detected only by inserting it, which waits for the holder. A guarded claim
// limits that wait with lock_timeout. It takes three statements, so it is used only if an ordinary claim cannot decide,
// or if the transaction takes no locks itself. See GuardedStatements.

// stagedKey is a key as the staging statements take it.
type stagedKey struct {
	ID     string `json:"id"`
	Digest []byte `json:"digest"`
	Number int64  `json:"number"`
}

func stagedKeyOf(key store.Key, digest []byte) []stagedKey {
	return []stagedKey{{ID: key.EventID, Digest: digest, Number: lockNumber(key.Source, key.EventID)}}
}

func (t *baseTx) insertGuarded(key store.Key, digest []byte) (claimedAt time.Time, inserted bool, err error) {
	t.bindKey(key)
	t.claimID = nil
	staged, err := t.stageForClaim(t.store.sql.Guarded.StageKey, key.Source, stagedKeyOf(key, digest))
	if err != nil || !staged {
		return time.Time{}, false, err
	}
	scan := func(rows *sql.Rows) error { return rows.Scan(&t.claimID, new(base64Bytes)) }
	if err := t.claimStaged("claim key", scan); err != nil {
		return time.Time{}, false, err
	}
	return t.claimTime()
}

func (t *baseTx) isFreeGuarded(key store.Key) (bool, error) {
	guarded := &t.store.sql.Guarded
	staged, err := t.stage(guarded.stageForPeek, key.Source, stagedKeyOf(key, make([]byte, sha256.Size)))
	if err != nil || !staged {
		return false, err
	}
	if _, err := t.executor.Exec(t.ctx, "claim key", guarded.peek); err != nil {
		return false, err
	}
	return t.hasRow("claim key", guardedResultQuery)
}

// claimBatchGuarded claims the unresolved keys of a batch, and looks up those that it does not get.
func (t *baseTx) claimBatchGuarded(batch keyBatch) error {
	var keys []stagedKey
	for i, key := range batch.keys {
		if batch.states[i].Status == store.Locked {
			keys = append(keys, stagedKey{ID: key.EventID, Digest: key.Digest})
		}
	}
	staged, err := t.stageForClaim(t.store.sql.Guarded.stageBatch, batch.source, keys)
	if err != nil {
		return err
	}
	if staged {
		if err := t.withoutShardLocks(func() error { return t.claimStaged("claim keys", batch.scanClaimed) }); err != nil {
			return err
		}
	}
	return t.findBatch(batch)
}

// stageForClaim stages keys with a statement that locks them, unless the transaction may take no more locks.
func (t *baseTx) stageForClaim(lockingQuery, source string, keys []stagedKey) (bool, error) {
	if t.share.exhausted {
		return t.stage(t.store.sql.Guarded.stageOverflow, source, keys)
	}
	return t.stage(lockingQuery, source, keys)
}

// stage runs a staging statement, and reports whether any key is left that no other transaction has locked.
func (t *baseTx) stage(query, source string, keys []stagedKey) (bool, error) {
	return t.hasRow("claim key", query, canonjson.ASCII(source), canonjson.ASCII(keys), t.retention.Microseconds())
}

// claimStaged claims the staged keys, and calls scan with the encoded claim time and event ID of each that it gets.
func (t *baseTx) claimStaged(operation string, scan func(*sql.Rows) error) error {
	if err := t.queryClaim(operation, scanNothing, t.claimStatements(&t.store.sql).Guarded.claim); err != nil {
		return err
	}
	return t.executor.Query(t.ctx, operation, scan, guardedResultQuery)
}

func scanNothing(*sql.Rows) error { return nil }

// hasRow reports whether a query returns a row.
func (t *baseTx) hasRow(operation, query string, args ...any) (bool, error) {
	found := false
	returnedRow := func(*sql.Rows) error {
		found = true
		return nil
	}
	err := t.executor.Query(t.ctx, operation, returnedRow, query, args...)
	return found, err
}
