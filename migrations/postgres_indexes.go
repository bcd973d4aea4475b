package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

var errOtherBuilder = errors.New("another process is building indexes in this database")

// buildIndexes creates the indexes that a large table lacks, without blocking deliveries.
//
// Only one process builds, and the others skip the step. The builder holds an advisory lock in a separate transaction,
// which stays idle so that the build does not wait for it. A session-level lock would remain on a pooler's connection.
// A pool of one connection has none for the lock, so its process may build at the same time as another.
func (b *postgresBackend) buildIndexes(ctx context.Context, db *sql.DB, m migration) error {
	statements, err := b.missingIndexes(ctx, db, m)
	if err != nil || len(statements) == 0 {
		return err
	}

	hasConnForLock := db.Stats().MaxOpenConnections != 1
	if hasConnForLock {
		lockTx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		if err != nil {
			return err
		}
		defer func() { _ = lockTx.Rollback() }()
		if err := lockIndexBuild(ctx, lockTx); err != nil {
			return err
		}
	}

	statements, err = b.missingIndexes(ctx, db, m) // Another process may have built some in the meantime.
	if err != nil {
		return err
	}
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}

// missingIndexes returns the statements that a concurrent migration still has to run.
func (b *postgresBackend) missingIndexes(ctx context.Context, db *sql.DB, m migration) ([]string, error) {
	if m.version == orderingIndexesVersion {
		return store.MissingIndexes(store.ReadCatalog(ctx, db), b.catalog().OrderingIndexes...)
	}
	return postgres.MissingIndexes(ctx, db, b.table, b.indexPrefix)
}

// lockIndexBuild takes the builder's advisory lock, or returns errOtherBuilder.
func lockIndexBuild(ctx context.Context, tx *sql.Tx) error {
	var locked bool
	if err := tx.QueryRowContext(ctx, "SELECT pg_catalog.pg_try_advisory_xact_lock(8295383109394550929)").Scan(&locked); err != nil {
		return err
	}
	if !locked {
		return errOtherBuilder
	}
	// A transaction keeps the snapshot of its last query until the next statement, and the build would wait for it.
	_, err := tx.ExecContext(ctx, "SAVEPOINT building")
	return err
}
