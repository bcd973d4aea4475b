package main

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/migrations"
)

func (m *migrator) newExport() *cobra.Command {
	command := &cobra.Command{
		Use:   "export DIR",
		Short: "Add the migrations to your goose directory",
		Long: `Add the migrations to your goose directory, which is created if necessary.
Commit the files and apply them with "goose up".

Migrations that were exported before are skipped, so run this command again
after each upgrade of the library. It does not connect to a database.`,
		Example: `  idempotency migrate export db/migrations --dialect mysql
  idempotency migrate export db/migrations --table app.event_keys`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 || args[0] == "" {
				return errors.New("expected one argument: the goose directory, such as db/migrations")
			}
			return nil
		},
		RunE: m.export,
	}
	m.addPartitionsFlag(command)
	m.addDialectFlag(command)
	return command
}

func (m *migrator) export(command *cobra.Command, args []string) error {
	dir := args[0]
	written, err := migrations.Export(dir, m.options(command)...)
	if err != nil && len(written) == 0 {
		return err
	}
	out := command.OutOrStdout()
	dialect := cmp.Or(m.dialect, m.defaultDialect())
	if len(written) == 0 {
		fmt.Fprintf(out, "No files written: %s already has all migrations for %s.\n", dir, dialect)
		return nil
	}
	fmt.Fprintf(out, "Wrote %s for %s:\n", quantity(int64(len(written)), "migration"), dialect)
	for _, path := range written {
		fmt.Fprintln(out, path)
	}
	if m.dialect == "" {
		printNotes(command, "If you use another database, delete these files and export again with --dialect.")
	}
	return err
}
