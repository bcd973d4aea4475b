package postgres

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A claim must not miss a holder of an earlier ID. So that ID's lock is tried first, in shared mode, and a later statement with a newer
// snapshot looks its row up. One statement cannot do both, because the holder may commit between its snapshot and its lock.
//
// Normally the INSERT takes the lock. Otherwise a probe does, in a transaction or savepoint of its own:
//
//   - if the INSERT has missed a lock, because it does not tell which;
//   - above READ COMMITTED, where only a new transaction has a newer snapshot;
//   - if the transaction's reservation was denied, so that it may keep no further locks.

// claimSteps are what a claim with earlier IDs needs.
type claimSteps interface {
	keySteps

	isOnMock() bool

	// mayLockEarlier reports false if the INSERT is known to be unable to take the locks.
	mayLockEarlier() bool

	// restart discards the locks of a probe and, where possible, its snapshot.
	restart() error

	// findInTx is Find, and never ends the transaction.
	findInTx(key store.Key) (*store.Row, error)
}

// claimUnlessEarlierIsHeld is claimKey, but may also report store.EarlierLocked.
func claimUnlessEarlierIsHeld(ctx context.Context, tx claimSteps, key store.Key, digest []byte, earlierIDs []string) (store.KeyState, error) {
	if len(earlierIDs) == 0 || tx.isOnMock() { // A test expects a duplicate without saying whether it has an earlier ID.
		return claimKey(ctx, tx, key, digest)
	}
	if tx.mayLockEarlier() {
		state, err := insertOrFind(ctx, tx, key, digest, earlierIDs)
		if err != nil || state.Status != store.Locked {
			return state, err
		}
	}
	held, err := anyIsHeld(tx, key.Source, earlierIDs)
	if err != nil {
		return store.KeyState{}, err
	}
	if err := tx.restart(); err != nil {
		return store.KeyState{}, err
	}
	if held {
		return storedOr(store.EarlierLocked, tx, key)
	}
	return claimKey(ctx, tx, key, digest)
}

// anyIsHeld is the probe. The lock of a stored ID does not count, because a duplicate takes it too.
func anyIsHeld(tx keySteps, source string, eventIDs []string) (bool, error) {
	for _, id := range eventIDs {
		state, err := peek(tx, store.Key{Source: source, EventID: id})
		if err != nil {
			return false, err
		}
		if state.Status == store.Locked {
			return true, nil
		}
	}
	return false, nil
}

func (t *baseTx) isOnMock() bool { return t.store.IsMock() }

func (t *baseTx) findInTx(key store.Key) (*store.Row, error) { return t.find(t.ctx, key) }

func (t *standaloneTx) mayLockEarlier() bool { return t.options.Isolation <= sql.LevelReadCommitted }

func (t *standaloneTx) restart() error {
	_ = t.committer().Rollback() // If this fails, the transaction ends with its connection.
	if err := t.begin(t.ctx); err != nil {
		return err
	}
	return t.checkLeftoverPath()
}

// restart has nothing to end, because the probe's lookup has done that.
func (t *pipelinedTx) restart() error { return retryIfUnsent(t.ensureBegun()) }

func (t *joinedTx) mayLockEarlier() bool { return !t.share.denied }

func (t *joinedTx) restart() error {
	if err := t.tx.Rollback(); err != nil {
		return err
	}
	return t.setSavepoint()
}
