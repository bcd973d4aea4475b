package migrations

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// buildIndexes creates the indexes that a large table lacks, without blocking deliveries. A failure, or the end of ctx,
// is not an error: deliveries work without these indexes, and a service that migrates at startup must be able to start.
// The next Up retries, and doctor reports what is missing.
func (b *postgresBackend) buildIndexes(ctx context.Context, db *sql.DB) (complete bool) {
	return buildConcurrently(ctx, db, func() ([]string, error) { return postgres.MissingIndexes(ctx, db, b.table, b.indexPrefix) })
}

// buildConcurrently runs the statements that listMissing returns, and reports whether all indexes exist.
//
// Only one process builds, and the others skip the step. The builder holds an advisory lock in a separate transaction,
// which stays idle so that the build does not wait for it. A session-level lock would remain on a pooler's connection.
func buildConcurrently(ctx context.Context, db *sql.DB, listMissing func() ([]string, error)) (complete bool) {
	missing, err := listMissing()
	if err != nil {
		return false
	}
	if len(missing) == 0 {
		return true
	}

	hasConnForLock := db.Stats().MaxOpenConnections != 1
	if hasConnForLock {
		lockTx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		if err != nil {
			return false
		}
		defer func() { _ = lockTx.Rollback() }()
		if !tryLockIndexBuild(ctx, lockTx) {
			return false
		}
	}
	return createMissingIndexes(ctx, db, listMissing) == nil
}

// tryLockIndexBuild reports whether tx has acquired the builder's advisory lock.
func tryLockIndexBuild(ctx context.Context, tx *sql.Tx) bool {
	var locked bool
	err := tx.QueryRowContext(ctx, "SELECT pg_catalog.pg_try_advisory_xact_lock(8295383109394550929)").Scan(&locked)
	if err != nil || !locked {
		return false
	}
	// A transaction keeps the snapshot of its last query until the next statement, and the build would wait for it.
	_, err = tx.ExecContext(ctx, "SAVEPOINT building")
	return err == nil
}

// createMissingIndexes lists the missing indexes again, because another process may have built some in the meantime.
func createMissingIndexes(ctx context.Context, db *sql.DB, listMissing func() ([]string, error)) error {
	statements, err := listMissing()
	if err != nil {
		return err
	}
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}
