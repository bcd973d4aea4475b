package migrations

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// buildIndexes creates the indexes that a large table lacks, without keeping deliveries waiting. It is no error if it
// cannot, or not before ctx ends: the table serves deliveries without them, and a service that migrates as it starts
// must start. The next Up tries again, and doctor tells.
//
// One process builds, and the others leave it to that one. Its turn is a transaction that is idle meanwhile, so that
// the build does not wait for it. A session's lock would stay on the connection of a pooler.
func (t onPostgres) buildIndexes(ctx context.Context, db *sql.DB) (complete bool) {
	if missing, err := postgres.MissingIndexes(ctx, db, t.table, t.indexes); err != nil || len(missing) == 0 {
		return err == nil
	}
	if db.Stats().MaxOpenConnections != 1 { // else there is none left for the turn
		turn, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		if err != nil {
			return false
		}
		defer func() { _ = turn.Rollback() }()
		var mine bool
		if err := turn.QueryRowContext(ctx, "SELECT pg_catalog.pg_try_advisory_xact_lock(8295383109394550929)").Scan(&mine); err != nil || !mine {
			return false
		}
		// The last query of a transaction keeps its snapshot until the next statement, and the build would wait for
		// that.
		if _, err := turn.ExecContext(ctx, "SAVEPOINT building"); err != nil {
			return false
		}
	}
	missing, err := postgres.MissingIndexes(ctx, db, t.table, t.indexes) // another process may have built them since
	if err != nil {
		return false
	}
	for _, statement := range missing {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return false
		}
	}
	return true
}
