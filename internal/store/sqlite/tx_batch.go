package sqlite

import (
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// ClaimBatch implements store.Tx. It tries to insert all keys that are not known to have a row. If one has, the failed
// INSERT keeps the write lock, so a lookup finds exactly the keys to leave out of a second one.
func (t *tx) ClaimBatch(source string, keys []store.BatchKey) ([]store.KeyState, error) {
	batch := sqlbase.NewBatch(source, keys)
	if err := t.prepareBatch(batch); err != nil {
		return nil, err
	}
	if err := t.insertBatch(batch, source); err != nil {
		return nil, err
	}
	return batch.States(), nil
}

func (t *tx) insertBatch(batch *sqlbase.Batch, source string) error {
	if err := t.insertKeys(batch, source, batch.Unresolved()); !errors.Is(err, errDuplicate) {
		return err
	}
	if err := t.store.keys.FindBatch(t.ctx, t.executor(), batch, ""); err != nil {
		return err
	}
	if err := t.insertKeys(batch, source, batch.Unresolved()); !errors.Is(err, errDuplicate) {
		return err
	}
	// Another constraint has failed, for example in a trigger. As in insertOrFind, such a key counts as locked. It must
	// not block the others.
	for _, key := range batch.Unresolved() {
		err := t.insertKeys(batch, source, []store.BatchKey{key})
		if err != nil && !errors.Is(err, errDuplicate) {
			return err
		}
	}
	return nil
}

// prepareBatch checks the schema. A standalone call also looks the keys up before its transaction begins, so that a
// batch of duplicates does not wait for the writer. A joined call must not read before it writes.
func (t *tx) prepareBatch(batch *sqlbase.Batch) error {
	if t.isJoined() {
		return t.lockAndCheckSchema()
	}
	if err := t.checkSchema(); err != nil {
		return err
	}
	return t.store.keys.FindBatch(t.ctx, t.executor(), batch, unlessReadUncommitted)
}

func (t *tx) insertKeys(batch *sqlbase.Batch, source string, keys []store.BatchKey) error {
	if len(keys) == 0 {
		return nil
	}
	claimedAt, err := t.insert(source, keys)
	if err != nil {
		return err
	}
	batch.MarkClaimed(keys, claimedAt)
	return nil
}
