package postgres

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Code may be deployed before its migrations have run. If a claim finds that the column expires_at is missing, the
// delivery retries and claims its key without an expiry time, which a sweeper fills in later.
//
// Every delivery finds this out for itself. A cached result would be wrong after the migration, and for other schemas
// that the same pool reaches.

// claimStatements returns the variant of the statements that fits the table, as far as this delivery knows.
func (t *baseTx) claimStatements(statements *Statements) *Statements {
	if t.unmigrated {
		return statements.withoutExpiry
	}
	return statements
}

// queryClaim runs a statement from claimStatements. It returns store.ErrRetryTx if the other variant is needed.
func (t *baseTx) queryClaim(ctx context.Context, operation string, scan func(*sql.Rows) error, query string, args ...any) error {
	if t.unmigrated {
		err := t.executor.Query(ctx, operation, scan, query, args...)
		if err == nil && !t.store.warnedUnmigrated.Swap(true) {
			t.executor.Logger.Warn(t.ctx, "idempotency: the table has no expires_at column, so deliveries are slower "+
				"and keys do not expire; %s", store.MigrateHint)
		}
		return err
	}

	executor := t.executor
	executor.Expected = isUndefinedColumn
	err := executor.Query(ctx, operation, scan, query, args...)
	if isUndefinedColumn(err) {
		t.unmigrated = true
		return store.RetryTx(err)
	}
	return err
}

func isUndefinedColumn(err error) bool { return SQLState(err) == "42703" }
