package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// operationExecutor runs a statement, and says what it is for in an error.
type operationExecutor struct{ store.Executor }

// Exec returns how many rows a statement has changed.
func (e operationExecutor) Exec(ctx context.Context, operation, query string, args ...any) (int64, error) {
	rows, err := e.Executor.Exec(ctx, query, args...)
	return rows, statementError(operation, err)
}

// Query calls scan for each row.
func (e operationExecutor) Query(ctx context.Context, operation string, scan func(*sql.Rows) error, query string, args ...any) error {
	return statementError(operation, e.Executor.Query(ctx, scan, query, args...))
}

// opStoreResponse names the statement that comes after the handler, in errors.
const opStoreResponse = "store the answer"

// ignoredErrorHint is why a transaction is aborted although its handler returned nil.
const ignoredErrorHint = "a statement of the handler failed, and the handler returned nil: return that statement's error"

// statementError says which statement of ours failed, and calls a missing or different table by its name.
func statementError(operation string, err error) error {
	switch {
	case err == nil:
		return nil
	case operation == opStoreResponse && (Dialect{}).IsTableInaccessible(err): // the claim has just reached the table, so the handler has changed something
		return fmt.Errorf("idempotency: %s: %w; a handler that sets a role or search_path has to set it back before it returns "+
			"(RESET ROLE), or that role needs the rights to SELECT from and UPDATE the table of keys", operation, err)
	case operation == opStoreResponse && SQLState(err) == "25P02": // in_failed_sql_transaction
		return fmt.Errorf("idempotency: %s: %s: %w", operation, ignoredErrorHint, err)
	case isSchemaMismatch(err):
		return fmt.Errorf("%w: %s: %w; %s", store.ErrSchema, operation, err, store.MigrateHint)
	}
	return fmt.Errorf("idempotency: %s: %w", operation, err)
}
