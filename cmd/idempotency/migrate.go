package main

import (
	"cmp"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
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
		Short: "Apply, inspect or export the schema migrations",
		Long: `Apply, inspect or export the migrations that create the idempotency_keys table
and the failures table.

If your application uses goose, add them to its migrations with "export".
Otherwise, apply them with "up".`,
		Example: `  idempotency migrate export db/migrations --dialect postgres
  idempotency migrate up --dsn postgres://user@localhost:5432/shop`,
		Args: cobra.NoArgs,
		RunE: func(command *cobra.Command, _ []string) error { // Released versions exit with code 0 here, so this is not an error.
			defer printNotes(command, `No migration was run. To apply the migrations, run "idempotency migrate up".`)
			return command.Help()
		},
	}
	m.addFlags(command)
	command.AddCommand(m.newUp(), m.newDown(), m.newStatus(), newValidate(&m.application), m.newSQL(), m.newExport())
	return command
}

func (m *migrator) addPartitionsFlag(command *cobra.Command) {
	command.Flags().IntVar(&m.partitions, "partitions", 0, "use `N` hash partitions (PostgreSQL only)")
}

func (m *migrator) addVersionTableFlag(command *cobra.Command) {
	const usage = "`NAME` of the table that records applied migrations (default: in the keys table's schema)"
	command.Flags().StringVar(&m.versionTable, "version-table", "", usage)
}

func (m *migrator) addDialectFlag(command *cobra.Command) {
	const usage = "postgres, mysql or sqlite (default: from the DSN or $GOOSE_DRIVER, otherwise postgres)"
	command.Flags().StringVar(&m.dialect, "dialect", "", usage)
}

// options converts the flags to options for package migrations.
func (m *migrator) options(command *cobra.Command) []migrations.Option {
	return []migrations.Option{
		migrations.WithTable(m.config.Table),
		migrations.WithVersionTable(m.versionTable),
		migrations.WithPartitions(m.partitions),
		migrations.WithDialect(cmp.Or(m.dialect, m.defaultDialect())),
		migrations.WithObserve(func(c migrations.Change) {
			fmt.Fprintf(command.OutOrStdout(), "OK  %s (%v)\n", c.Name, c.Took.Round(time.Millisecond))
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
	fmt.Fprintf(command.OutOrStdout(), "%s is up to date.\n", m.table)

	// Up does not repeat an applied migration, so it does not restore everything that was dropped since.
	warnings, err := migrations.Warnings(command.Context(), pool, migrations.WithTable(m.config.Table))
	if err != nil {
		warnings = []string{"cannot check whether the schema is complete: " + err.Error()}
	}
	printWarnings(command, warnings)
	return nil
}

func (m *migrator) newUp() *cobra.Command {
	var create bool
	command := &cobra.Command{
		Use:   "up",
		Short: "Apply pending migrations and validate the schema",
		Long: `Apply pending migrations and validate the schema. It is safe to run this on
every deploy, and from several processes concurrently.`,
		Example: `  idempotency migrate up --dsn postgres://user@localhost:5432/shop

  # Create a SQLite file
  idempotency migrate up --dsn shop.db --create

  # Use a custom table name and 16 partitions, on PostgreSQL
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

func (m *migrator) newSQL() *cobra.Command {
	command := &cobra.Command{
		Use:   "sql",
		Short: `Print the SQL that "up" would run`,
		Long: `Print the SQL that "up" would run on a new database. This command does not
connect to a database.`,
		Example: `  idempotency migrate sql | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"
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

// defaultDialect returns the database to write migrations for when --dialect is not given.
func (a *application) defaultDialect() string {
	text := cmp.Or(a.dsn, os.Getenv(dsnEnv))
	if text != "" {
		return dialectOf(dsn.Unquote(text))
	}
	return cmp.Or(gooseDialect(), "postgres")
}
