// Command idempotency demonstrates the library and manages the idempotency_keys table. See idempotency --help.
//
// It may import database drivers and any package of the library except internal/testrig. It has no SQL of its own:
// queries go through the public API or store.Admin.
package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency"
)

const (
	exitFailed      = 1
	exitFindings    = 2
	exitInterrupted = 130 // By shell convention, this is 128 + SIGINT.
)

func main() {
	// If the reader of the output exits early, as head does, the command must still clean up.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	context.AfterFunc(ctx, stop) // A second signal terminates the process immediately.
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// run executes the command line and returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	out := bufio.NewWriter(stdout) // It retains the first write error, so commands need not check each write.
	parsed := false
	root := &cobra.Command{
		Use:   "idempotency",
		Short: "Tools of the GORM plugin that makes a webhook's effect happen exactly once",
		Long: `Tools of the GORM plugin that makes a webhook's effect happen exactly once.

All commands except demo and deliver use the application's database. Specify it
with --dsn or the environment variable ` + dsnEnv + `:

  PostgreSQL      postgres://user:password@host:5432/shop
  MySQL, MariaDB  mysql://user:password@host:3306/shop
  SQLite          shop.db, sqlite:shop.db or file:shop.db

The application's own DSN works too. Only "migrate up --create" creates a SQLite
file.

The exit status is 0 if all is well, 1 if something failed, 2 if something is
wrong with the table of keys or with an endpoint, and 130 after Ctrl-C.`,
		Version:          version(),
		SilenceErrors:    true, // Errors are printed below.
		SilenceUsage:     true,
		PersistentPreRun: func(*cobra.Command, []string) { parsed = true },
	}
	root.AddCommand(
		newDemo(stdout),
		newDeliver(),
		newMigrate(),
		newSweep(out),
		newRetain(),
		newDoctor(),
		newList(stdout),
		newShow(stdout),
		newForget(),
		newServe(),
		newStats(),
	)
	root.SetArgs(args)
	root.SetOut(out)
	root.SetErr(stderr)
	command, err := root.ExecuteContextC(ctx)
	err = cmp.Or(err, out.Flush())
	if err == nil {
		return 0
	}

	printError(stderr, err)
	switch {
	case ctx.Err() != nil:
		return exitInterrupted
	case isFinding(err):
		return exitFindings
	}
	isUsageError := !parsed || command.ValidateRequiredFlags() != nil
	if isUsageError {
		fmt.Fprintf(stderr, "For more: %s --help\n", command.CommandPath())
	}
	return exitFailed
}

// printError prints err as one paragraph, with a single "idempotency: " prefix.
func printError(stderr io.Writer, err error) {
	message := strings.Join(strings.Fields(err.Error()), " ") // pgx prints one line for each address that it tried.
	message = strings.NewReplacer("idempotency: ", "", context.Canceled.Error(), "interrupted").Replace(message)
	fmt.Fprintln(stderr, wrapText("idempotency: "+message, terminalWidth(stderr)))
}

// isFinding reports whether err describes a problem with the table or an endpoint, rather than a failure of the command.
func isFinding(err error) bool {
	return errors.Is(err, errFindings) ||
		errors.Is(err, errDuplicates) ||
		errors.Is(err, errIncompleteSchema) ||
		errors.Is(err, idempotency.ErrDigestMismatch) ||
		errors.Is(err, idempotency.ErrSchema)
}

// errFindings is returned by a command that has checked the table and printed its problems.
var errFindings = errors.New("something is wrong with the table: see the findings")
