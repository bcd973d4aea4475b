package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// listFailed is Admin.ListFailures, with an error that names the failures table if only that table is missing.
func (a *application) listFailed(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	failures, err := a.admin.ListFailures(ctx, filter)
	if !errors.Is(err, store.ErrFailuresInaccessible) || !errors.Is(err, store.ErrSchema) {
		return failures, err
	}
	if _, err := a.admin.Sources(ctx); err != nil { // The query reads the key table too.
		return nil, err
	}
	missing := fmt.Errorf("failed deliveries are not recorded, because the failures table %s is missing or invalid: %s",
		a.table.Failures(), store.MigrateHint)
	return nil, store.Mark(store.Mark(missing, store.ErrFailuresInaccessible), store.ErrSchema)
}

// failuresTableProblem explains why the failures table cannot be read. It returns "" if it can.
func (a *application) failuresTableProblem(ctx context.Context) string {
	_, err := a.listFailed(ctx, store.Filter{Since: time.Now(), Limit: 1})
	switch {
	case err == nil:
		return ""
	case errors.Is(err, store.ErrSchema):
		return err.Error()
	}
	return fmt.Sprintf("the failures table %s cannot be read: %v", a.table.Failures(), err)
}

// accessibleFailures is Admin.ListFailures, but treats a missing or unreadable failures table as empty.
func (a *application) accessibleFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	failures, err := a.admin.ListFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failures, err
}
