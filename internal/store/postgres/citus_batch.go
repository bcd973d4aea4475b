package postgres

import "sync/atomic"

// Citus locks every shard that a multi-shard write touches until the transaction ends, to prevent deadlocks. Batches
// would then run one at a time, and wait for each other's handlers and for sweeps. A batch claim does not need those
// locks: it skips the keys that others hold, and Citus still detects a deadlock. The setting is restored after the
// claim, because the handler's and the caller's statements may rely on it.
const (
	disableShardLocks = `SELECT pg_catalog.set_config('citus.enable_deadlock_prevention', 'off', true)
WHERE pg_catalog.current_setting('citus.enable_deadlock_prevention', true) = 'on'`
	restoreShardLocks = `SELECT pg_catalog.set_config('citus.enable_deadlock_prevention', 'on', true)`
)

// shardLocks remembers a server that takes no shard locks, so that only a store's first batch has to ask.
type shardLocks struct{ absent atomic.Bool }

// withoutShardLocks calls claim with the shard locks of Citus disabled. After an error, the rollback restores them.
func (t *baseTx) withoutShardLocks(claim func() error) error {
	locks := &t.store.shardLocks
	if locks.absent.Load() {
		return claim()
	}
	disabled, err := t.executor.Exec(t.ctx, "claim keys", disableShardLocks)
	if err != nil {
		return err
	}
	if disabled == 0 {
		locks.absent.Store(true)
		return claim()
	}
	if err := claim(); err != nil {
		return err
	}
	_, err = t.executor.Exec(t.ctx, "claim keys", restoreShardLocks)
	return err
}
