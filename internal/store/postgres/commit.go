package postgres

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// commitRollbackMessages are the texts of the drivers' own errors for a COMMIT that the server answered with ROLLBACK. They
// have no SQLSTATE, and are certain: pgx's ErrTxCommitRollback and lib/pq's errInFailedTransaction.
var commitRollbackMessages = []string{
	"commit unexpectedly resulted in rollback",
	"could not complete operation in a failed transaction",
}

// CertainlyRolledBack reports whether an error of COMMIT proves that nothing was committed. Anything else may mean that
// the server committed and its answer was lost: a connection that broke, a server that was going down, a context that
// ended while COMMIT was on its way.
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

// CommitError says what an error of COMMIT means: nothing was kept, or nobody knows, which is ErrOutcomeUnknown.
func (Dialect) CommitError(err error) error {
	switch {
	case err == nil:
		return nil
	case CertainlyRolledBack(err) && SQLState(err) == "":
		return fmt.Errorf("idempotency: commit: %s: %w", ignoredErrorHint, err)
	case CertainlyRolledBack(err):
		return fmt.Errorf("idempotency: commit: %w", err)
	case errors.Is(err, sql.ErrTxDone):
		return fmt.Errorf("%w: before the commit the handler, other code or the context's end had ended the transaction: %w", store.ErrOutcomeUnknown, err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}
