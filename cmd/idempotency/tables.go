package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// The failures table and the inbox table may each be missing, or unreadable for the role. Lookups work without them,
// and report what they could not see.

// requireReadableFailures returns an error if the failures table cannot be queried. It names that table if only it is missing.
func (a *application) requireReadableFailures(ctx context.Context) error {
	_, err := a.admin.ListFailures(ctx, store.Filter{Since: time.Now(), Limit: 1})
	if !errors.Is(err, store.ErrFailuresInaccessible) || !errors.Is(err, store.ErrSchema) {
		return err
	}
	if _, err := a.admin.Sources(ctx); err != nil { // The query reads the key table too.
		return err
	}
	missing := fmt.Errorf("failed deliveries are not recorded, because the failures table %s is missing or invalid: %s",
		a.table.Failures(), store.MigrateHint)
	return store.Mark(store.Mark(missing, store.ErrFailuresInaccessible), store.ErrSchema)
}

// failuresTableProblem explains why the failures table cannot be read. It returns "" if it can.
func (a *application) failuresTableProblem(ctx context.Context) string {
	err := a.requireReadableFailures(ctx)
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

// requireReadableInbox returns an error that names the cause if the inbox table is missing or cannot be read.
func (a *application) requireReadableInbox(ctx context.Context) error {
	tables, err := a.triage.Tables(ctx)
	switch {
	case err != nil || tables.Inbox == nil:
		return err
	case !errors.Is(tables.Inbox, store.ErrNoInbox):
		return a.unreadableInboxError(tables.Inbox)
	}
	if _, err := a.admin.Sources(ctx); err != nil { // The DSN or --table may be wrong.
		return err
	}
	const format = "there are no pending messages or dead letters, because the inbox table %s does not exist. " +
		`If the application uses package inbox, check --dsn and --table, or run "idempotency migrate up --inbox". ` +
		`For failures outside the inbox, run "idempotency list --failed"`
	return store.Mark(fmt.Errorf(format, a.table.Inbox()), store.ErrSchema)
}

// inboxProblem explains why the inbox table cannot be read. It returns "" if it can, or if it does not exist.
func (a *application) inboxProblem(ctx context.Context) string {
	tables, err := a.triage.Tables(ctx)
	cause := cmp.Or(err, tables.Inbox)
	if cause == nil || errors.Is(cause, store.ErrNoInbox) {
		return ""
	}
	return sanitize.Line(a.unreadableInboxError(cause).Error())
}

// hiddenMessagesNote returns a warning if the output may lack messages, because the inbox table cannot be read.
func (a *application) hiddenMessagesNote(ctx context.Context) string {
	problem := a.inboxProblem(ctx)
	if problem == "" {
		return ""
	}
	return "Pending messages and dead letters are not included, because " + problem + "."
}

func (a *application) unreadableInboxError(cause error) error {
	return fmt.Errorf("the inbox table %s cannot be read: %w", a.table.Inbox(), cause)
}
