package mysql

import (
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// tableLockPause is the pause between two attempts on a locked table.
const tableLockPause = 10 * time.Millisecond

// withRetry runs the INSERT or the lookup of one key, and returns errKeyLocked if another transaction holds that key.
//
// A lock on the whole table or server, such as a backup's, does not mean that the event is in flight. A standalone call
// rolls back and retries until t.waitUntil. After that, and in a joined call, the server's error is returned.
func withRetry[T any](t *tx, step func() (T, error)) (T, error) {
	for {
		result, err := step()
		switch {
		case err == nil:
			return result, nil
		case !isLocked(err):
			return result, t.markRetryable(err)
		case t.isKeyLocked(err):
			return result, errKeyLocked
		case t.isJoined() || time.Now().After(t.waitUntil):
			return result, err
		}
		t.rollBackStandalone()
		time.Sleep(tableLockPause)
	}
}

// markRetryable marks a transient error as store.ErrRetryTx. Only a standalone call can begin a new transaction, and it
// does not for an unreachable server, where each attempt would cost another connect timeout.
func (t *tx) markRetryable(err error) error {
	if !t.isJoined() && t.store.IsTransient(err) && !isDialError(err) {
		return store.RetryTx(err)
	}
	return err
}

// isKeyLocked reports whether a statement failed because another transaction holds one of its keys. Row locks and
// metadata locks time out with the same error, so it takes another statement to distinguish them.
func (t *tx) isKeyLocked(err error) bool {
	takesRowLocks := t.conn != nil // Reads outside a transaction do not.
	if !takesRowLocks || !isLocked(err) {
		return false
	}
	_, tableErr := t.executor().Exec(t.ctx, tableLockProbe(t.store.keys.Name))
	return !isLocked(tableErr)
}
