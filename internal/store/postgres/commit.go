package postgres

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// commitRollbackMessages are the drivers' own errors for a COMMIT to which the server responded with ROLLBACK: pgx's
// ErrTxCommitRollback and lib/pq's errInFailedTransaction. They have no SQLSTATE, but the outcome is certain.
var commitRollbackMessages = []string{
	"commit unexpectedly resulted in rollback",
	"could not complete operation in a failed transaction",
}

// CertainlyRolledBack reports whether an error of COMMIT proves that nothing was committed. After any other error, the
// server may have committed and its response was lost: the connection broke, the server was shutting down, or the
// context ended while COMMIT was in progress.
func CertainlyRolledBack(err error) bool {
	state := SQLState(err)
	if state != "" {
		return !isOutcomeUnknown(state)
	}
	text := strings.ToLower(err.Error())
	for _, message := range commitRollbackMessages {
		if strings.Contains(text, message) {
			return true
		}
	}
	return false
}

// isOutcomeUnknown is true for connection exceptions, operator intervention, system and internal errors, and for
// statement_completion_unknown.
func isOutcomeUnknown(state string) bool {
	if state == "40003" { // statement_completion_unknown
		return true
	}
	for _, class := range []string{"08", "57P", "58", "XX"} {
		if strings.HasPrefix(state, class) {
			return true
		}
	}
	return false
}

// CommitError wraps an error of COMMIT. The result wraps store.ErrOutcomeUnknown unless the transaction was certainly
// rolled back.
func (Dialect) CommitError(err error) error {
	switch {
	case err == nil:
		return nil
	case CertainlyRolledBack(err) && SQLState(err) == "":
		return fmt.Errorf("idempotency: commit: %w: %w", store.ErrIgnoredFailure, err)
	case CertainlyRolledBack(err):
		return fmt.Errorf("idempotency: commit: %w", err)
	case errors.Is(err, sql.ErrTxDone):
		return fmt.Errorf("%w: the transaction had already been ended by the handler, other code or a cancelled context: %w",
			store.ErrOutcomeUnknown, err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}
