package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func newSweep(out *bufio.Writer) *cobra.Command {
	var a application
	var config idempotency.SweeperConfig
	var dryRun, watch, yes bool
	command := &cobra.Command{
		Use:   "sweep",
		Short: "Delete the keys whose retention is over",
		Long: `Delete the keys whose retention is over, until none is left.

Each key stores its expiry time. --retention and --source set a minimum age:
they keep keys longer, and never expire them earlier. Pass the values of the
application's Config.Retention and Config.Sources. HORIZON is how long the
provider retries; a shorter retention is rejected.

Keys stored without an expiry time need --retention. Without it they are kept,
and the exit status is 1.

One sweeper works on a table at a time. If another one is at work, this one says
so and leaves the rest to it, with exit status 0. After Ctrl-C it says
what it has deleted.

With --watch it sweeps every --interval, also after an error, and ends with exit
status 0 when it is told to. A table that is not one of keys ends it too.`,
		Example: `  # what would be deleted: it reads the whole table
  idempotency sweep --dry-run

  # from a CronJob, with DATABASE_URL set
  idempotency sweep

  # as a service, keeping keys for at least 30 or 45 days
  idempotency sweep --retention 30d --source stripe=45d/30d --watch --interval 10m`,
		Args: cobra.NoArgs,
		PreRunE: func(*cobra.Command, []string) error {
			if a.config.Retention == 0 && len(a.config.Sources) > 0 {
				return errors.New("--source needs --retention beside it, for the other sources")
			}
			a.config.Retention = cmp.Or(a.config.Retention, forever)
			return nil
		},
		RunE: a.connected(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			if err := a.reportUnusedRetentions(command.ErrOrStderr(), db); err != nil {
				return err
			}
			if dryRun {
				return a.countOverdue(out, db)
			}
			ctx, messages, limited := command.Context(), command.ErrOrStderr(), config.MaxBatches > 0
			config.MaxBatches = cmp.Or(config.MaxBatches, 10) // between two lines of progress
			config.Pause = cmp.Or(config.Pause, 1)            // the library would take 0 for its default
			if !yes {
				if err := a.confirmRetention(command, db, false); err != nil {
					return err
				}
			}
			sweeper, err := idempotency.NewSweeper(db, config)
			if err != nil {
				return err
			}
			for {
				err := a.sweep(ctx, sweeper, limited, out, messages)
				if err == nil && a.config.Retention == forever {
					err = a.allSwept(ctx)
				}
				if !watch || errors.Is(err, idempotency.ErrSchema) {
					return err
				}
				if err != nil && ctx.Err() == nil {
					fmt.Fprintln(messages, err)
				}
				if err := out.Flush(); err != nil {
					return err
				}
				if !wait(ctx, config.Interval) {
					return nil
				}
			}
		}),
	}
	a.addFlags(command)
	a.addRetention(command)
	a.addJSON(command)
	flags := command.Flags()
	flags.Lookup("retention").Usage = "keep keys for at least this `AGE`, such as 30d or 48h"
	flags.BoolVarP(&yes, "yes", "y", false, "the retention is meant, though it is short")
	flags.BoolVar(&dryRun, "dry-run", false, "count what would be deleted, and stop there")
	flags.BoolVar(&watch, "watch", false, "sweep again and again, until Ctrl-C")
	flags.DurationVar(&config.Interval, "interval", 5*time.Minute, "the time between two sweeps of --watch")
	flags.DurationVar(&config.Pause, "pause", 200*time.Millisecond, "the time between two batches, for claims and VACUUM to get ahead")
	flags.IntVar(&config.BatchSize, "batch-size", 5000, "delete so many keys in one transaction")
	flags.IntVar(&config.MaxBatches, "max-batches", 0, "end a sweep after so many batches (default: when nothing is overdue)")
	for _, seldom := range []string{"batch-size", "max-batches"} { // jobs of earlier versions have them
		_ = flags.MarkHidden(seldom) // it has it
	}
	command.MarkFlagsMutuallyExclusive("dry-run", "watch")
	return command
}

// swept is what a sweep did.
type swept struct {
	Deleted     int64   `json:"deleted"`
	Batches     int     `json:"batches"`
	CaughtUp    bool    `json:"caught_up"`
	Busy        bool    `json:"busy"`
	Interrupted bool    `json:"interrupted"`
	Failed      bool    `json:"failed"`
	Seconds     float64 `json:"seconds"`
}

// sweep deletes until nothing is overdue. If it is limited, it ends after the sweeper's MaxBatches.
func (a *application) sweep(ctx context.Context, sweeper *idempotency.Sweeper, limited bool, out, messages io.Writer) error {
	began, s := time.Now(), swept{}
	for {
		report, err := sweeper.Sweep(ctx)
		took := time.Since(began)
		s.Deleted += report.Deleted
		s.Batches += report.Batches
		s.CaughtUp, s.Busy, s.Seconds = report.CaughtUp, report.Busy, took.Seconds()
		done := fmt.Sprintf("%s keys deleted in %v", humanize.Comma(s.Deleted), took.Round(time.Millisecond))
		switch {
		case err == nil && !s.CaughtUp && !s.Busy && !limited:
			fmt.Fprintf(messages, "%s, with more to delete or backfill\n", done)
			continue
		case a.json:
			s.Interrupted = ctx.Err() != nil
			s.Failed = err != nil && !s.Interrupted
			return cmp.Or(err, printJSON(out, s))
		case err != nil && s.Deleted > 0:
			return fmt.Errorf("%s, and then: %w", done, err)
		case err != nil:
			return err
		case s.Busy:
			fmt.Fprintf(out, "%s. Another sweeper is at work on the table, and the rest is left to it.\n", done)
		case s.CaughtUp:
			fmt.Fprintf(out, "%s. Nothing is overdue any more.\n", done)
		default:
			fmt.Fprintf(out, "%s. That is as many as --max-batches says, and more may be overdue.\n", done)
		}
		return nil
	}
}

// allSwept is an error if there are keys that only a given retention could sweep.
func (a *application) allSwept(ctx context.Context) error {
	endless, err := a.admin.HasKeysWithoutExpiry(ctx)
	if err == nil && endless {
		err = errors.New("there are keys of an earlier version, which do not say how long they are kept: sweep them with --retention, as in the application's Config")
	}
	return err
}

// wait reports whether the context has lasted for so long.
func wait(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
