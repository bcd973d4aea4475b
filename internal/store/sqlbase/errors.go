package sqlbase

import (
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ReadOnlyError returns the error of an operation that a read-only database rejected.
func ReadOnlyError(operation string, cause error) error {
	return fmt.Errorf("idempotency: %s: %w; the database is read-only, so connect to a writable primary", operation, cause)
}

// ProblemsError returns the error for the result of [Table.FindProblems], or nil if there are no problems.
func ProblemsError(table store.Table, problems []string) error {
	if len(problems) == 0 {
		return nil
	}
	return fmt.Errorf("%w: table %s cannot be used: %s", store.ErrSchema, table, strings.Join(problems, "; "))
}
