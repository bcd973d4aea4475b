package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// The failures table and the inbox table may each be missing, or unreadable for the role. Lookups work without them,
// and report what they could not see.

// failuresTableProblem explains why the failures table cannot be read. It returns "" if it can.
func (a *application) failuresTableProblem(ctx context.Context) string {
	tables, err := a.triage.Tables(ctx)
	_, problem := triage.TableStatus(cmp.Or(err, tables.Failures))
	return sanitize.Line(problem)
}

// requireReadableInbox returns an error that names the cause if the inbox table is missing or cannot be read.
func (a *application) requireReadableInbox(ctx context.Context) error {
	tables, err := a.triage.Tables(ctx)
	if !tables.LacksInbox() {
		return cmp.Or(err, tables.Inbox)
	}
	if _, err := a.admin.Sources(ctx); err != nil { // The DSN or --table may be wrong.
		return err
	}
	const format = "there are no pending messages or dead letters, because the inbox table %s does not exist. " +
		"If the application uses package inbox, check --dsn and --table, or " + store.InboxMigrateHint + ". " +
		`For failures outside the inbox, run "idempotency list --failed"`
	return store.Mark(fmt.Errorf(format, a.table.Inbox()), store.ErrSchema)
}

// inboxProblem explains why the inbox table cannot be read. It returns "" if it can, or if it does not exist.
func (a *application) inboxProblem(ctx context.Context) string {
	tables, err := a.triage.Tables(ctx)
	_, problem := triage.TableStatus(cmp.Or(err, tables.Inbox))
	return sanitize.Line(problem)
}

// hiddenMessagesNote returns a warning if the output may lack messages, because the inbox table cannot be read.
func (a *application) hiddenMessagesNote(ctx context.Context) string {
	problem := a.inboxProblem(ctx)
	if problem == "" {
		return ""
	}
	return "Pending messages and dead letters are not included, because " + problem + "."
}
