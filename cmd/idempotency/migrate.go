package main

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func newMigrate() *cobra.Command {
	var a application
	var versions, dialect string
	var partitions int
	var yes bool
	options := func(command *cobra.Command) []migrations.Option {
		return []migrations.Option{
			migrations.WithTable(a.config.Table), migrations.WithVersionTable(versions), migrations.WithPartitions(partitions),
			migrations.WithDialect(cmp.Or(dialect, a.defaultDialect())),
			migrations.WithObserve(func(c migrations.Change) {
				fmt.Fprintf(command.OutOrStdout(), "%s in %v\n", c.Name, c.Took.Round(time.Millisecond))
			}),
		}
	}
	run := func(do func(context.Context, *sql.DB, ...migrations.Option) error, done string) func(*cobra.Command, []string) error {
		return a.connected(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			pool, err := db.DB()
			if err != nil {
				return err
			}
			if err := do(command.Context(), pool, options(command)...); err != nil {
				return err
			}
			fmt.Fprintf(command.OutOrStdout(), "%s %s\n", a.table, done)
			return nil
		})
	}
	up := &cobra.Command{
		Use:   "up",
		Short: "Apply the migrations that are missing, and check the table",
		Example: `  idempotency migrate up --dsn postgres://user@localhost:5432/app

  # under another name, and in 16 partitions
  idempotency migrate up --table app.event_keys --partitions 16`,
		RunE: run(migrations.Up, "is up to date"),
	}
	down := &cobra.Command{
		Use:     "down --yes",
		Short:   "Roll back the newest migration; the first one drops every key",
		Example: `  idempotency migrate down --yes --dsn postgres://user@localhost:5432/development`,
		PreRunE: func(command *cobra.Command, _ []string) error {
			if yes {
				return nil
			}
			return confirm(command, "The events whose keys are dropped may take effect again. Are you sure?")
		},
		RunE: run(migrations.Down, "has one migration less, or none"),
	}
	status := &cobra.Command{
		Use:     "status",
		Short:   "List the migrations, and when each was applied",
		Example: `  idempotency migrate status --table app.event_keys`,
		RunE: a.connected(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			pool, err := db.DB()
			if err != nil {
				return err
			}
			list, err := migrations.Status(command.Context(), pool, options(command)...)
			if err != nil {
				return err
			}
			migratedElsewhere := !list[0].Applied() && migrations.Validate(command.Context(), pool, options(command)...) == nil
			if migratedElsewhere {
				fmt.Fprintf(command.ErrOrStderr(), "%s exists, but another tool migrated it. Use \"goose status\" or \"idempotency migrate validate\".\n", a.table)
			}
			var printed []map[string]any
			for _, status := range list {
				at, applied := "not yet", any(nil)
				if status.Applied() {
					at, applied = status.AppliedAt.UTC().Format(time.RFC3339), status.AppliedAt.UTC()
				}
				printed = append(printed, map[string]any{"version": status.Version, "name": status.Name, "applied_at": applied})
				if !a.json {
					fmt.Fprintf(command.OutOrStdout(), "%s  %s\n", status.Name, at)
				}
			}
			if a.json {
				return printJSON(command.OutOrStdout(), map[string]any{"table": a.table.String(), "migrations": printed})
			}
			return nil
		}),
	}
	validate := newValidate(&a)
	text := &cobra.Command{
		Use:   "sql",
		Short: `Print the SQL that "up" would run, for psql`,
		Example: `  # one transaction; it needs no database
  idempotency migrate sql --table app.event_keys | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"`,
		RunE: func(command *cobra.Command, _ []string) error {
			text, err := migrations.SQL(options(command)...)
			fmt.Fprint(command.OutOrStdout(), text)
			return err
		},
	}
	export := &cobra.Command{
		Use:   "export DIR",
		Short: "Add the migrations to your goose directory",
		Long: `Add the migrations to your goose directory, which is created if necessary.
Commit the files and apply them with "goose up".

Migrations that were exported before are skipped, so run this command again
after each upgrade of the library. It needs no database.`,
		Example: `  idempotency migrate export db/migrations --dialect mysql
  idempotency migrate export db/migrations --table app.event_keys`,
		Args: cobra.ExactArgs(1),
		RunE: func(command *cobra.Command, args []string) error {
			written, err := migrations.Export(args[0], options(command)...)
			if err != nil && len(written) == 0 {
				return err
			}
			if dialect == "" {
				fmt.Fprintf(command.ErrOrStderr(), "dialect: %s (use --dialect for another database)\n", a.defaultDialect())
			}
			fmt.Fprintf(command.OutOrStdout(), "files written: %d\n%s", len(written), strings.Join(append(written, ""), "\n"))
			return err
		},
	}
	command := &cobra.Command{
		Use:   "migrate",
		Short: "Create the table of keys, check it, or print how it is created",
		Args:  cobra.NoArgs,
		RunE:  func(command *cobra.Command, _ []string) error { return command.Help() },
	}
	a.addFlags(command)
	for _, creates := range []*cobra.Command{up, text, export} {
		creates.Flags().IntVar(&partitions, "partitions", 0, "create the table as so many hash partitions")
	}
	for _, records := range []*cobra.Command{up, down, status, text} {
		records.Flags().StringVar(&versions, "version-table", "", "the table of applied migrations (default: beside the table of keys)")
	}
	for _, writes := range []*cobra.Command{text, export} {
		writes.Flags().StringVar(&dialect, "dialect", "", "postgres, mysql or sqlite (default: from the DSN or GOOSE_DRIVER, else postgres)")
	}
	a.addJSON(status)
	down.Flags().BoolVarP(&yes, "yes", "y", false, "events whose keys are dropped may take effect again")
	for _, sub := range []*cobra.Command{up, down, status, validate, text, export} {
		if command.AddCommand(sub); sub.Args == nil {
			sub.Args = cobra.NoArgs
		}
	}
	return command
}

// defaultDialect returns the database to write migrations for when --dialect is not given.
func (a *application) defaultDialect() string {
	if text := cmp.Or(a.dsn, os.Getenv(dsnVariable)); text != "" {
		return dsn.Dialect(text)
	}
	if dialect, err := store.ParseDialect(os.Getenv("GOOSE_DRIVER")); err == nil {
		return dialect
	}
	return "postgres"
}
