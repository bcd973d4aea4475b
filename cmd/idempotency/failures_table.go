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
	missing := fmt.Errorf("failed deliveries are not recorded, because the failures table %s is missing or unusable: %s",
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

// withFailuresNote adds to an error about an unknown event that it may have failed, if its failures cannot be read.
func (a *application) withFailuresNote(ctx context.Context, err error) error {
	problem := a.failuresTableProblem(ctx)
	if problem == "" {
		return err
	}
	return fmt.Errorf("%w. The event may also have failed: %s", err, problem)
}
