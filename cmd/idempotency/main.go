// Command idempotency shows what the library does, and looks after the table of keys: see idempotency --help.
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
	exitInterrupted = 130 // what shells expect of a program that an interrupt has ended
)

func main() {
	// A reader that goes away, as head does, must not keep the command from cleaning up.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	context.AfterFunc(ctx, stop) // the second one ends the process at once
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// run returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	out := bufio.NewWriter(stdout) // it keeps the first error, so that no command has to look for one
	understood := false
	root := &cobra.Command{
		Use:   "idempotency",
		Short: "Tools of the GORM plugin that makes a webhook's effect happen exactly once",
		Long: `Tools of the GORM plugin that makes a webhook's effect happen exactly once.

All but demo and deliver work on the application's own database, which --dsn or
the environment variable ` + dsnVariable + ` names: PostgreSQL, MySQL or MariaDB.

The exit status is 0 if all is well, 1 if something failed, 2 if something is
wrong with the table of keys or with an endpoint, and 130 after Ctrl-C.`,
		Version:          version(),
		SilenceErrors:    true, // they are printed below
		SilenceUsage:     true,
		PersistentPreRun: func(*cobra.Command, []string) { understood = true },
	}
	root.AddCommand(newDemo(stdout), newDeliver(), newMigrate(), newSweep(out), newRetain(), newDoctor(), newList(stdout), newShow(stdout), newForget(),
		newServe(), newStats())
	root.SetArgs(args)
	root.SetOut(out)
	root.SetErr(stderr)
	command, err := root.ExecuteContextC(ctx)
	if err = cmp.Or(err, out.Flush()); err == nil {
		return 0
	}
	message := strings.Join(strings.Fields(err.Error()), " ") // pgx lists the addresses that it tried
	message = strings.NewReplacer("idempotency: ", "", context.Canceled.Error(), "interrupted").Replace(message)
	fmt.Fprintln(stderr, fold("idempotency: "+message, columnsOf(stderr)))
	switch {
	case ctx.Err() != nil:
		return exitInterrupted
	case errors.Is(err, errFindings), errors.Is(err, errDuplicates), errors.Is(err, idempotency.ErrDigestMismatch):
		return exitFindings
	case errors.Is(err, idempotency.ErrSchema), errors.Is(err, errIncompleteSchema):
		return exitFindings
	case !understood || command.ValidateRequiredFlags() != nil:
		fmt.Fprintf(stderr, "For more: %s --help\n", command.CommandPath())
	}
	return exitFailed
}

// errFindings is the error of a command that has looked, and printed what is wrong.
var errFindings = errors.New("something is wrong with the table: see the findings")
