package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/spf13/cobra"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// dsnVariable names the application's database where --dsn does not.
const dsnVariable = "DATABASE_URL"

// application is what the flags say of the application: its database, and its Config as far as a command needs it.
type application struct {
	dsn    string
	config idempotency.Config
	table  store.Table // that Config.Table names, once connected
	json   bool        // the result is printed as JSON
	on     database    // once connected
}

// database is what the commands ask in another way on each kind of database.
type database interface {
	open(dsn string) (*sql.DB, gorm.Dialector, error)
	count(db *gorm.DB) (postgres.Sample, error)                   // all keys, and the overdue ones
	endless(db *gorm.DB) (bool, error)                            // are there keys without an end?
	claimed(db *gorm.DB, id string) (sources []string, err error) // committed or held
	retentionApplies(db *gorm.DB, retentions store.Retentions) (bool, error)
	holderOf(db *gorm.DB, source, id string) (text string, holder json.RawMessage, err error)
	failures(db *gorm.DB, source, id string) ([]postgres.Failure, error)
}

// onPostgres is an application on PostgreSQL.
type onPostgres struct{ *application }

func (onPostgres) open(text string) (*sql.DB, gorm.Dialector, error) {
	server, err := dsn.Parse(text)
	if err != nil {
		return nil, nil, err
	}
	if server.RuntimeParams["application_name"] == "" {
		server.RuntimeParams["application_name"] = "idempotency" // what an operator sees in pg_stat_activity
	}
	pool := stdlib.OpenDB(*server)
	return pool, gormpostgres.New(gormpostgres.Config{Conn: pool}), nil
}

// addFlags gives a command, and those below it, the flags --dsn and --table.
func (a *application) addFlags(command *cobra.Command) {
	flags := command.PersistentFlags()
	flags.StringVar(&a.dsn, "dsn", "", "the application's database ("+dsnVariable+")")
	flags.StringVar(&a.config.Table, "table", store.DefaultTable, "the table of keys")
}

func (a *application) addJSON(command *cobra.Command) {
	command.Flags().BoolVar(&a.json, "json", false, "print the result as JSON")
}

// connected makes a command of what is done with the application's database, on a handle with the plugin on it. No
// error contains a password.
func (a *application) connected(do func(command *cobra.Command, args []string, db *gorm.DB) error) func(*cobra.Command, []string) error {
	return func(command *cobra.Command, args []string) (err error) {
		if a.table, err = store.ParseTable(a.config.Table); err != nil {
			return fmt.Errorf("--table: %w", err)
		}
		text := a.dsn
		if !command.Flags().Changed("dsn") {
			text = os.Getenv(dsnVariable)
		} else if text == "" { // of a variable that is not set: the other database could be production
			return errors.New("--dsn is empty")
		}
		if text == "" {
			return fmt.Errorf("which database? Name it with --dsn, or in the environment variable %s", dsnVariable)
		}
		switch dialect := dsn.Dialect(text); {
		case dialect == "postgres":
			a.on = onPostgres{a}
		case dialect == "sqlite":
			return errors.New("the command cannot open SQLite: call migrations.Up, a Sweeper and doctor.Inspect in the application")
		case slices.Contains([]string{"list", "retain", "serve", "stats"}, command.Name()):
			return fmt.Errorf("%s needs PostgreSQL: on MySQL and MariaDB there are migrate, sweep, show, forget and doctor", command.Name())
		default:
			a.on = onMySQL{a}
		}
		pool, dialector, err := a.on.open(text)
		if err != nil {
			return err
		}
		defer pool.Close()
		db, err := gorm.Open(dialector, &gorm.Config{Logger: warnings{logger.Discard, command.ErrOrStderr()}, DisableAutomaticPing: true})
		if err != nil {
			return err
		}
		if err := db.Use(idempotency.New(a.config)); err != nil {
			return err
		}
		if err := pool.PingContext(command.Context()); err != nil {
			return fmt.Errorf("connect to the database: %w", err)
		}
		return do(command, args, db.WithContext(command.Context()))
	}
}

// warnings passes on what the library says to people, a line each, and no statements.
type warnings struct {
	logger.Interface

	out io.Writer
}

func (w warnings) Warn(_ context.Context, message string, args ...any) {
	fmt.Fprintf(w.out, message+"\n", args...)
}
