package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// dsnVariable names the application's database where --dsn does not.
const dsnVariable = "DATABASE_URL"

// application is what the flags say of the application: its database, and its Config as far as a command needs it.
type application struct {
	dsn    string
	config idempotency.Config
	table  store.Table // that Config.Table names, once connected
	json   bool        // the result is printed as JSON

	// These are set once the command has connected.
	admin     store.Admin
	retention store.RetentionPolicy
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
		pool, dialector, err := openDriver(text, command.Name())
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
		target, err := inspection.TargetOf(db)
		if err != nil {
			return err
		}
		a.admin = target.Admin
		a.retention = target.Retention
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
