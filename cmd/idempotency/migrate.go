package main

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// migrator holds the flags of the migrate subcommands.
type migrator struct {
	application

	versionTable string
	dialect      string
	partitions   int
}

func newMigrate() *cobra.Command {
	var m migrator
	command := &cobra.Command{
		Use:   "migrate",
		Short: "Create the table of keys, check it, or print how it is created",
		Args:  cobra.NoArgs,
		RunE:  func(command *cobra.Command, _ []string) error { return command.Help() },
	}
	m.addFlags(command)
	command.AddCommand(m.newUp(), m.newDown(), m.newStatus(), newValidate(&m.application), m.newSQL(), m.newExport())
	return command
}

func (m *migrator) addPartitionsFlag(command *cobra.Command) {
	command.Flags().IntVar(&m.partitions, "partitions", 0, "the number of hash partitions (PostgreSQL only)")
}

func (m *migrator) addVersionTableFlag(command *cobra.Command) {
	command.Flags().StringVar(&m.versionTable, "version-table", "", "the table of applied migrations (default: beside the table of keys)")
}

func (m *migrator) addDialectFlag(command *cobra.Command) {
	command.Flags().StringVar(&m.dialect, "dialect", "", "postgres, mysql or sqlite (default: from the DSN or GOOSE_DRIVER, else postgres)")
}

// options converts the flags to options for package migrations.
func (m *migrator) options(command *cobra.Command) []migrations.Option {
	return []migrations.Option{
		migrations.WithTable(m.config.Table),
		migrations.WithVersionTable(m.versionTable),
		migrations.WithPartitions(m.partitions),
		migrations.WithDialect(cmp.Or(m.dialect, m.defaultDialect())),
		migrations.WithObserve(func(c migrations.Change) {
			fmt.Fprintf(command.OutOrStdout(), "%s in %v\n", c.Name, c.Took.Round(time.Millisecond))
		}),
	}
}

func (m *migrator) up(command *cobra.Command, _ []string, db *gorm.DB) error {
	pool, err := db.DB()
	if err != nil {
		return err
	}
	if err := migrations.Up(command.Context(), pool, m.options(command)...); err != nil {
		return err
	}
	fmt.Fprintf(command.OutOrStdout(), "%s is up to date\n", m.table)
	return nil
}

func (m *migrator) newUp() *cobra.Command {
	var create bool
	command := &cobra.Command{
		Use:   "up",
		Short: "Apply the migrations that are missing, and check the table",
		Example: `  idempotency migrate up --dsn postgres://user@localhost:5432/app

  # a SQLite file that does not exist yet
  idempotency migrate up --dsn shop.db --create

  # on PostgreSQL, with a custom name and 16 partitions
  idempotency migrate up --table app.event_keys --partitions 16`,
		Args: cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) {
			m.access = readWrite
			if create {
				m.access = readWriteCreate
			}
		},
		RunE: m.withDB(m.up),
	}
	command.Flags().BoolVar(&create, "create", false, "create the SQLite file if it does not exist")
	m.addPartitionsFlag(command)
	m.addVersionTableFlag(command)
	return command
}

func (m *migrator) newStatus() *cobra.Command {
	command := &cobra.Command{
		Use:     "status",
		Short:   "List the migrations, and when each was applied",
		Example: `  idempotency migrate status --table app.event_keys`,
		Args:    cobra.NoArgs,
		RunE:    m.withDB(m.printStatus),
	}
	m.addVersionTableFlag(command)
	m.addJSONFlag(command)
	return command
}

func (m *migrator) printStatus(command *cobra.Command, _ []string, db *gorm.DB) error {
	pool, err := db.DB()
	if err != nil {
		return err
	}
	statuses, err := migrations.Status(command.Context(), pool, m.options(command)...)
	if err != nil {
		return err
	}
	migratedElsewhere := !statuses[0].Applied() && migrations.Validate(command.Context(), pool, m.options(command)...) == nil
	if migratedElsewhere {
		fmt.Fprintf(command.ErrOrStderr(), "%s exists, but another tool migrated it. Use \"goose status\" or \"idempotency migrate validate\".\n", m.table)
	}

	if m.json {
		var entries []map[string]any
		for _, status := range statuses {
			entry := map[string]any{"version": status.Version, "name": status.Name, "applied_at": nil}
			if status.Applied() {
				entry["applied_at"] = status.AppliedAt.UTC()
			}
			entries = append(entries, entry)
		}
		return printJSON(command.OutOrStdout(), map[string]any{"table": m.table.String(), "migrations": entries})
	}
	for _, status := range statuses {
		appliedAt := "not yet"
		if status.Applied() {
			appliedAt = status.AppliedAt.UTC().Format(time.RFC3339)
		}
		fmt.Fprintf(command.OutOrStdout(), "%s  %s\n", status.Name, appliedAt)
	}
	return nil
}

func (m *migrator) newSQL() *cobra.Command {
	command := &cobra.Command{
		Use:   "sql",
		Short: `Print the SQL that "up" would run`,
		Example: `  # one transaction; it needs no database
  idempotency migrate sql --table app.event_keys | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"

  idempotency migrate sql --dialect sqlite | sqlite3 -bail shop.db`,
		Args: cobra.NoArgs,
		RunE: func(command *cobra.Command, _ []string) error {
			text, err := migrations.SQL(m.options(command)...)
			fmt.Fprint(command.OutOrStdout(), text)
			return err
		},
	}
	m.addPartitionsFlag(command)
	m.addVersionTableFlag(command)
	m.addDialectFlag(command)
	return command
}

func (m *migrator) newExport() *cobra.Command {
	command := &cobra.Command{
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
			written, err := migrations.Export(args[0], m.options(command)...)
			if err != nil && len(written) == 0 {
				return err
			}
			if m.dialect == "" {
				fmt.Fprintf(command.ErrOrStderr(), "dialect: %s (use --dialect for another database)\n", m.defaultDialect())
			}
			fmt.Fprintf(command.OutOrStdout(), "files written: %d\n%s", len(written), strings.Join(append(written, ""), "\n"))
			return err
		},
	}
	m.addPartitionsFlag(command)
	m.addDialectFlag(command)
	return command
}

// defaultDialect returns the database to write migrations for when --dialect is not given.
func (a *application) defaultDialect() string {
	text := cmp.Or(a.dsn, os.Getenv(dsnEnv))
	if text != "" {
		return dialectOf(text)
	}
	return cmp.Or(gooseDialect(), "postgres")
}
