package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// admin implements store.Admin. Its methods are in the files admin_*.go, by topic.
type admin struct {
	db    *gorm.DB
	table store.Table
}

// Admin implements store.Store.
func (s *Store) Admin(db *gorm.DB) store.Admin { return admin{db: db, table: s.table} }

// pool returns the connection pool, for statements that need neither a transaction nor limits.
func (a admin) pool() store.Querier { return a.db.Statement.ConnPool }

// setLimits limits the lock waits and the cost of a transaction's statements. They often run during an incident, and
// must not make it worse. Sequential scans are disabled so that the queries use an index. That inflates the estimated
// cost enough to trigger JIT compilation, so JIT is disabled too.
const setLimits = `SELECT set_config('lock_timeout', '500ms', true), set_config('statement_timeout', '5s', true),
  set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true), set_config('max_parallel_workers_per_gather', '0', true)`

// bounded calls query in a read-only transaction with the limits of setLimits.
func bounded[T any](ctx context.Context, db *gorm.DB, query func(store.Querier) (T, error)) (result T, err error) {
	err = store.RunAdminTx(ctx, db, sql.LevelReadCommitted, func(tx gorm.ConnPool) error {
		if _, err := tx.ExecContext(ctx, setLimits); err != nil {
			return fmt.Errorf("set the transaction's timeouts: %w", err)
		}
		result, err = query(tx)
		return err
	})
	return result, err
}
