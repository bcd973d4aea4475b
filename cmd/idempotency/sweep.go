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

If another sweeper or a long transaction holds a lock that the sweep needs, it
reports that and stops with exit status 0. After Ctrl-C it prints how many keys
it has deleted.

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
			a.config.Retention = cmp.Or(a.config.Retention, unknownRetention)
			if !dryRun {
				a.access = readWrite
			}
			return nil
		},
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			if err := a.reportUnusedRetentions(command.ErrOrStderr(), db); err != nil {
				return err
			}
			if dryRun {
				return a.countOverdue(out, db)
			}
			if !yes {
				if err := a.confirmBackfill(command, db); err != nil {
					return err
				}
			}
			job, err := newSweepJob(&a, db, config, out, command.ErrOrStderr())
			if err != nil {
				return err
			}
			if watch {
				return job.watch(command.Context(), config.Interval)
			}
			return job.run(command.Context())
		}),
	}
	a.addFlags(command)
	a.addRetentionAndSourceFlags(command)
	a.addJSONFlag(command)
	flags := command.Flags()
	flags.Lookup("retention").Usage = "keep keys for at least this `AGE`, such as 30d or 48h"
	flags.BoolVarP(&yes, "yes", "y", false, "the retention is meant, though it is short")
	flags.BoolVar(&dryRun, "dry-run", false, "count what would be deleted, and stop there")
	flags.BoolVar(&watch, "watch", false, "sweep again and again, until Ctrl-C")
	flags.Var(newDurationValue(&config.Interval, 5*time.Minute), "interval", "the time between two sweeps of --watch")
	flags.Var(newDurationValue(&config.Pause, 200*time.Millisecond), "pause", "the pause between batches, which lets other writers proceed")
	flags.IntVar(&config.BatchSize, "batch-size", 5000, "delete so many keys in one transaction")
	flags.IntVar(&config.MaxBatches, "max-batches", 0, "end a sweep after so many batches (default: when nothing is overdue)")
	for _, name := range []string{"batch-size", "max-batches"} { // These are kept for existing jobs.
		_ = flags.MarkHidden(name) // The flag exists.
	}
	command.MarkFlagsMutuallyExclusive("dry-run", "watch")
	return command
}

// sweepResult is the JSON output of sweep.
type sweepResult struct {
	Deleted     int64   `json:"deleted"`
	Batches     int     `json:"batches"`
	CaughtUp    bool    `json:"caught_up"`
	Busy        bool    `json:"busy"`
	Interrupted bool    `json:"interrupted"`
	Failed      bool    `json:"failed"`
	Seconds     float64 `json:"seconds"`

	took time.Duration
}

func (r sweepResult) summary() string {
	return fmt.Sprintf("%s keys deleted in %v", humanize.Comma(r.Deleted), r.took.Round(time.Millisecond))
}

// sweepJob runs sweeps and prints their results.
type sweepJob struct {
	app     *application
	sweeper *idempotency.Sweeper
	out     *bufio.Writer
	stderr  io.Writer

	// limited reports whether --max-batches is set. If not, the sweeper's MaxBatches only paces the progress messages.
	limited bool
}

func newSweepJob(app *application, db *gorm.DB, config idempotency.SweeperConfig, out *bufio.Writer, stderr io.Writer) (*sweepJob, error) {
	const batchesPerProgressMessage = 10
	limited := config.MaxBatches > 0
	config.MaxBatches = cmp.Or(config.MaxBatches, batchesPerProgressMessage)
	config.Pause = cmp.Or(config.Pause, time.Nanosecond) // The library would treat zero as its default.
	sweeper, err := idempotency.NewSweeper(db, config)
	if err != nil {
		return nil, err
	}
	return &sweepJob{app: app, sweeper: sweeper, out: out, stderr: stderr, limited: limited}, nil
}

// watch sweeps repeatedly until ctx is done. It stops early only for a schema error, or if it cannot write its output.
func (j *sweepJob) watch(ctx context.Context, interval time.Duration) error {
	for {
		err := j.run(ctx)
		if errors.Is(err, idempotency.ErrSchema) {
			return err
		}
		if err != nil && ctx.Err() == nil {
			fmt.Fprintln(j.stderr, err)
		}
		if err := j.out.Flush(); err != nil {
			return err
		}
		if !sleep(ctx, interval) {
			return nil
		}
	}
}

// run sweeps once and prints the result.
func (j *sweepJob) run(ctx context.Context) error {
	result, sweepErr := j.sweep(ctx)
	if err := j.report(ctx, result, sweepErr); err != nil {
		return err
	}
	if j.app.config.Retention == unknownRetention {
		return j.app.checkAllKeysExpire(ctx)
	}
	return nil
}

// sweep deletes keys until none is expired, another sweeper is running, or --max-batches is reached. The result is valid
// even after an error.
func (j *sweepJob) sweep(ctx context.Context) (sweepResult, error) {
	start := time.Now()
	var result sweepResult
	for {
		report, err := j.sweeper.Sweep(ctx)
		result.took = time.Since(start)
		result.Seconds = result.took.Seconds()
		result.Deleted += report.Deleted
		result.Batches += report.Batches
		result.CaughtUp = report.CaughtUp
		result.Busy = report.Busy
		finished := report.CaughtUp || report.Busy || j.limited
		if err != nil || finished {
			return result, err
		}
		fmt.Fprintf(j.stderr, "%s, with more to delete or backfill\n", result.summary())
	}
}

// report prints the result of a sweep that ended with err, and returns the error for the command.
func (j *sweepJob) report(ctx context.Context, s sweepResult, err error) error {
	switch {
	case j.app.json:
		s.Interrupted = ctx.Err() != nil
		s.Failed = err != nil && !s.Interrupted
		return cmp.Or(err, printJSON(j.out, s))
	case err != nil && s.Deleted > 0:
		return fmt.Errorf("%s, and then: %w", s.summary(), err)
	case err != nil:
		return err
	case s.Busy:
		fmt.Fprintf(j.out, "%s. Stopped because another sweeper or transaction holds a lock. The next sweep will continue.\n", s.summary())
	case s.CaughtUp:
		fmt.Fprintf(j.out, "%s. Nothing is overdue any more.\n", s.summary())
	default:
		fmt.Fprintf(j.out, "%s. That is as many as --max-batches says, and more may be overdue.\n", s.summary())
	}
	return nil
}

// checkAllKeysExpire returns an error if there are keys without an expiry time, which can only be swept with --retention.
func (a *application) checkAllKeysExpire(ctx context.Context) error {
	found, err := a.admin.HasKeysWithoutExpiry(ctx)
	if err != nil {
		return err
	}
	if found {
		return errors.New("there are keys of an earlier version, which do not say how long they are kept: sweep them with --retention, as in the application's Config")
	}
	return nil
}

// sleep waits for duration. It returns false if ctx is done first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
