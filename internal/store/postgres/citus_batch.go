package postgres

import "database/sql"

// Citus locks every shard that a multi-shard write touches until the transaction ends, to prevent deadlocks. Batches
// would then run one at a time, and wait for each other's handlers and for sweeps. A batch claim does not need those
// locks: it skips the keys that others hold, and Citus still detects a deadlock. The setting is restored after the
// claim, because the handler's and the caller's statements may rely on it.
const (
	readShardLocks    = `SELECT pg_catalog.current_setting('citus.enable_deadlock_prevention', true)`
	disableShardLocks = `SELECT pg_catalog.set_config('citus.enable_deadlock_prevention', 'off', true)`
	restoreShardLocks = `SELECT pg_catalog.set_config('citus.enable_deadlock_prevention', 'on', true)`
)

// withoutShardLocks calls claim with the shard locks of Citus disabled. After an error, the rollback restores them.
func (t *baseTx) withoutShardLocks(claim func() error) error {
	enabled, err := t.hasShardLocks()
	if err != nil {
		return err
	}
	if !enabled {
		return claim()
	}
	if _, err := t.executor.Exec(t.ctx, "claim keys", disableShardLocks); err != nil {
		return err
	}
	if err := claim(); err != nil {
		return err
	}
	_, err = t.executor.Exec(t.ctx, "claim keys", restoreShardLocks)
	return err
}

// hasShardLocks reads the setting. On a server without Citus, only the store's first batch does.
func (t *baseTx) hasShardLocks() (bool, error) {
	if t.store.lacksCitus.Load() {
		return false, nil
	}
	var setting sql.NullString
	if err := t.executor.Query(t.ctx, "claim keys", scanInto(&setting), readShardLocks); err != nil {
		return false, err
	}
	t.store.lacksCitus.Store(!setting.Valid)
	return setting.String == "on", nil
}
