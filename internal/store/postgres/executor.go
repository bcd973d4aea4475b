package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// operationExecutor runs a statement, and names its operation in any error.
type operationExecutor struct{ store.Executor }

// Exec returns the number of rows that a statement changed.
func (e operationExecutor) Exec(ctx context.Context, operation, query string, args ...any) (int64, error) {
	rows, err := e.Executor.Exec(ctx, query, args...)
	return rows, statementError(operation, err)
}

// Query calls scan for each row.
func (e operationExecutor) Query(ctx context.Context, operation string, scan func(*sql.Rows) error, query string, args ...any) error {
	return statementError(operation, e.Executor.Query(ctx, scan, query, args...))
}

// opStoreResponse is the operation that follows the handler.
const opStoreResponse = "store the response"

// statementError adds the operation to an error, and wraps store.ErrSchema if the table is missing or differs. It
// returns nil if err is nil.
func statementError(operation string, err error) error {
	switch {
	case err == nil:
		return nil
	case operation == opStoreResponse && (Dialect{}).IsTableInaccessible(err):
		// The claim has just used the table, so the handler must have changed the session.
		return fmt.Errorf("idempotency: %s: %w; if the handler changes the role or search_path, restore it before returning "+
			"(RESET ROLE), or grant that role SELECT and UPDATE on the idempotency keys table", operation, err)
	case operation == opStoreResponse && (Dialect{}).IsTxAborted(err):
		return fmt.Errorf("idempotency: %s: %w: %w", operation, store.ErrIgnoredFailure, err)
	case isSchemaMismatch(err):
		return fmt.Errorf("%w: %s: %w; %s", store.ErrSchema, operation, err, store.MigrateHint)
	}
	return fmt.Errorf("idempotency: %s: %w", operation, err)
}
