package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// withTableHint suggests --table if a command has failed without it, and the default table is missing or is not a keys table. The error
// alone advises a migration, which would create a second table.
func (a *application) withTableHint(command *cobra.Command, err error) error {
	if !isFinding(err) || command.Flags().Changed("table") {
		return err
	}
	const timeout = 5 * time.Second // The table may be locked.
	ctx, cancel := context.WithTimeout(command.Context(), timeout)
	defer cancel()
	if _, keysErr := a.triage.Admin.Sources(ctx); !errors.Is(keysErr, store.ErrSchema) {
		return err
	}
	return fmt.Errorf("%w. If the application sets Config.Table, pass that name as --table or %s instead", err, tableEnv)
}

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
	if _, err := a.triage.Admin.Sources(ctx); err != nil { // The DSN or --table may be wrong.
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
