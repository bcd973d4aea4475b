package mysql

import (
	"errors"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// bisectionTimeout limits the search for the locked keys of a batch. The keys that it has not reached count as locked.
const bisectionTimeout = 5 * time.Second

// ClaimBatch implements store.Tx. It inserts the free keys, and then looks up the rest. A key that is neither inserted
// nor found is locked.
func (t *tx) ClaimBatch(source string, keys []store.BatchKey) ([]store.KeyState, error) {
	if err := t.checkSchema(); err != nil {
		return nil, err
	}
	batch := sqlbase.NewBatch(source, keys)
	if err := t.insertBatch(batch, source); err != nil {
		return nil, err
	}
	if err := t.store.keys.FindBatch(t.ctx, t.executor(), batch, forShareSkipLocked); err != nil {
		return nil, err
	}
	return batch.States(), nil
}

// insertBatch inserts the keys that are free. An INSERT fails as a whole, and does not report which key was taken. So a
// chunk that fails is split in half, until the taken keys are on their own.
func (t *tx) insertBatch(batch *sqlbase.Batch, source string) error {
	deadline := time.Now().Add(bisectionTimeout)
	metLock := false
	queue := [][]store.BatchKey{batch.Unresolved()}
	for len(queue) > 0 {
		if metLock && !time.Now().Before(deadline) {
			return nil
		}
		chunk, err := t.withoutStored(source, queue[0])
		if err != nil {
			return err
		}
		queue = queue[1:]
		if len(chunk) == 0 {
			continue
		}
		if err := t.open(); err != nil {
			return err
		}

		// After the first lock, a probe is worth its gap locks: without it, each further half would wait again. The
		// short wait is needed either way, because other transactions may be waiting for this one's earlier chunks.
		newInsert := t.probingInsert
		if t.locksGaps() && !metLock {
			newInsert = t.plainInsert
		}
		claimedAt, err := t.insertWithShortWait(newInsert(source, chunk))
		switch {
		case err == nil:
			batch.MarkClaimed(chunk, claimedAt)
		case errors.Is(err, errDuplicate):
			queue = append(queue, halves(chunk)...)
		case t.isKeyLocked(err) && t.survivedLockTimeout():
			metLock = true
			queue = append(queue, halves(chunk)...)
		default:
			return err
		}
	}
	return nil
}

// withoutStored returns the keys for which a plain read finds no row. The rows that it does find are not reported,
// because at READ UNCOMMITTED they may be in flight.
func (t *tx) withoutStored(source string, keys []store.BatchKey) ([]store.BatchKey, error) {
	chunk := sqlbase.NewBatch(source, keys)
	if err := t.store.keys.FindBatch(t.ctx, t.executor(), chunk, ""); err != nil {
		return nil, err
	}
	return chunk.Unresolved(), nil
}

// survivedLockTimeout reports whether the transaction is still open. With innodb_rollback_on_timeout it is not, and the
// keys that it had claimed are gone.
func (t *tx) survivedLockTimeout() bool { return !t.store.TxEnded(t.ctx, t.executor().Conn) }

// halves splits keys in two. It returns nothing for a single key.
func halves(keys []store.BatchKey) [][]store.BatchKey {
	middle := len(keys) / 2
	if middle == 0 {
		return nil
	}
	return [][]store.BatchKey{keys[:middle], keys[middle:]}
}
