package main

import (
	"context"
	"database/sql"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func (m *migrator) newUp() *cobra.Command {
	var create bool
	command := &cobra.Command{
		Use:   "up",
		Short: "Apply pending migrations and validate the schema",
		Long: `Apply pending migrations and validate the schema. It is safe to run this on
every deploy, and from several processes concurrently.

On PostgreSQL, an index may be left to a later run. The cause is printed. With
--strict, that is a failure, even if another process is building the index. An
index build waits for a running backup, unless the DSN sets lock_timeout.

Exit codes:
  0  the schema is usable
  1  a migration failed
  2  a table is unsafe, or lacks a column;
     with --strict, a migration is pending, or "validate --strict" would fail`,
		Example: `  idempotency migrate up --dsn postgres://user@localhost:5432/shop

  # In a pipeline, fail if the schema is still incomplete
  idempotency migrate up --strict

  # Create a SQLite file
  idempotency migrate up --dsn shop.db --create

  # Add the inbox table
  idempotency migrate up --inbox

  # Use a custom table name and 16 partitions, on PostgreSQL
  idempotency migrate up --table app.event_keys --partitions 16`,
		Args: cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) {
			m.access = connect.ReadWrite
			if create {
				m.access = connect.ReadWriteCreate
			}
		},
		RunE: m.withDB(m.up),
	}
	command.Flags().BoolVar(&create, "create", false, "create the SQLite file if it does not exist")
	command.Flags().BoolVar(&m.strict, "strict", false, "fail if the schema is still incomplete")
	m.addPartitionsFlag(command)
	m.addVersionTableFlag(command)
	m.addSchemaPerTenantFlag(command)
	return command
}

func (m *migrator) up(command *cobra.Command, _ []string, db *gorm.DB) error {
	pool, err := db.DB()
	if err != nil {
		return err
	}
	withLogger := migrations.WithLogger(slog.New(migrationLog{command: command}))
	if err := migrations.Up(command.Context(), pool, append(m.options(command), withLogger)...); err != nil {
		return err
	}
	complete, err := m.printOutcome(command, pool)
	switch {
	case err != nil && m.strict:
		return fmt.Errorf("cannot check whether the schema is complete: %w", err)
	case err != nil:
		printNotes(command, "warning: cannot check whether the schema is complete: "+err.Error())
	case !complete && m.strict:
		return errIncompleteSchema
	}
	return nil
}

// printOutcome prints the state of the schema after migrations.Up, and reports whether it is complete.
func (m *migrator) printOutcome(command *cobra.Command, pool *sql.DB) (complete bool, err error) {
	statuses, err := migrations.Status(command.Context(), pool, m.options(command)...)
	if err != nil {
		return false, err
	}
	pending := slices.DeleteFunc(statuses, migrations.MigrationStatus.Applied)

	out := command.OutOrStdout()
	if slices.ContainsFunc(pending, func(s migrations.MigrationStatus) bool { return s.Version < firstInboxVersion }) {
		fmt.Fprintf(out, "%s is usable, but the latest migration is still pending.\n", m.table)
	} else {
		fmt.Fprintf(out, "%s is up to date.\n", m.table)
	}
	if slices.ContainsFunc(pending, func(s migrations.MigrationStatus) bool { return s.Version >= firstInboxVersion }) {
		fmt.Fprintf(out, "%s is usable, but the latest migration is still pending.\n", m.table.Inbox())
	} else if m.inbox {
		fmt.Fprintf(out, "%s is up to date.\n", m.table.Inbox())
	}

	// Up does not repeat a recorded migration, so it does not restore everything that was dropped since.
	warnings, err := migrations.Warnings(command.Context(), pool, m.tableOptions()...)
	if err != nil {
		return false, err
	}
	printWarnings(command, warnings)
	return len(pending) == 0 && len(warnings) == 0, nil
}

// migrationLog is a slog.Handler that prints the messages of migrations.Up as they occur. They have no attributes.
type migrationLog struct{ command *cobra.Command }

func (migrationLog) Enabled(context.Context, slog.Level) bool { return true }
func (l migrationLog) WithAttrs([]slog.Attr) slog.Handler     { return l }
func (l migrationLog) WithGroup(string) slog.Handler          { return l }

func (l migrationLog) Handle(_ context.Context, record slog.Record) error {
	message := strings.TrimPrefix(record.Message, "idempotency: migrate up: ")
	printNotes(l.command, "warning: "+sanitize.Line(message))
	return nil
}
