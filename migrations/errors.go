package migrations

import (
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// schemaError is a message that matches store.ErrSchema.
type schemaError string

func (e schemaError) Error() string { return string(e) }
func (schemaError) Unwrap() error   { return store.ErrSchema }

// migrationError is the failure of one migration.
type migrationError struct {
	version int64
	cause   error
}

func (e *migrationError) Error() string {
	return fmt.Sprintf("migration %d failed and was not applied: %v", e.version, e.cause)
}

func (e *migrationError) Unwrap() error { return e.cause }

// wrapError prefixes a non-nil error with the name of the operation. Exported functions defer it.
func wrapError(err *error, operation string) {
	if *err != nil {
		*err = fmt.Errorf("idempotency: %s: %w", operation, *err)
	}
}

// wrapErrorContext is wrapError for an operation that has a context. If that has ended, the result also wraps its error,
// whichever error the driver, database/sql or goose has reported instead.
func wrapErrorContext(ctx context.Context, err *error, operation string) {
	*err = store.WithContextError(ctx, *err)
	wrapError(err, operation)
}

// withPrivilegeHint adds advice to an error that a missing privilege caused. It returns other errors, and nil, unchanged.
func (t *target) withPrivilegeHint(err error) error {
	if !t.backend.isPermissionDenied(err) {
		return err
	}
	return fmt.Errorf("%w; run migrations as a role that owns the table and can create objects in its schema "+
		"(the application's role needs only the privileges listed in docs/migrations.md#privileges)", err)
}
