package migrations

import (
	"context"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// schemaError is a message that matches store.ErrSchema.
type schemaError string

func (e schemaError) Error() string { return string(e) }
func (schemaError) Unwrap() error   { return store.ErrSchema }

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

// withTimeoutHint adds advice to the error of a migration that has waited too long. It returns other errors unchanged.
func (t *target) withTimeoutHint(err error) error {
	if errors.Is(err, context.DeadlineExceeded) || t.backend.isTimeout(err) {
		return fmt.Errorf("%w; retry while no backup or long transaction is running", err)
	}
	return err
}
