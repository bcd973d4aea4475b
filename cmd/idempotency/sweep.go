package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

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
		Short: "Delete expired keys",
		Long: `Delete the expired keys of all sources, in small batches.

Each key stores its expiry time. --retention and --source set a minimum age:
they can keep keys longer, but never delete them earlier. Pass the values of the
application's Config.Retention and Config.Sources. To shorten the retention of
existing keys, use "idempotency retain".

--source sets the minimum age for one source; the others are still swept.
HORIZON is how long the provider retries. AGE must be longer than that.

Keys that an earlier version stored without an expiry time require --retention.
Without it they are kept, and the exit code is 1.

If another sweeper or a long transaction holds a lock, the sweep stops with exit
code 0. After Ctrl-C, it prints how many keys it deleted.

With --watch, it sweeps every --interval, and exits with code 0 on Ctrl-C or
SIGTERM. It continues after errors, unless the table is missing or unusable.`,
		Example: `  # Count the expired keys without deleting them; this reads the whole table
  idempotency sweep --dry-run

  # Sweep once, for example from cron with DATABASE_URL set
  idempotency sweep

  # Keep keys for at least 30 days, and Stripe's for at least 45
  idempotency sweep --retention 30d --source stripe=45d/30d

  # Run as a service
  idempotency sweep --watch --interval 10m`,
		Args: cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) {
			a.config.Retention = cmp.Or(a.config.Retention, unknownRetention)
			if !dryRun {
				a.access = readWrite
			}
		},
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			notes, err := a.checkRetentionFlags(db)
			if err != nil {
				return err
			}
			if dryRun {
				defer printNotes(command, notes...)
				return a.countExpired(out, db)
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
				printNotes(command, notes...)
				return job.watch(command.Context(), config.Interval)
			}
			defer printNotes(command, notes...)
			return job.run(command.Context())
		}),
	}
	a.addFlags(command)
	a.addRetentionAndSourceFlags(command)
	a.addJSONFlag(command)
	flags := command.Flags()
	flags.Lookup("retention").Usage = "keep keys for at least this `AGE`, such as 30d; never deletes a key before it expires"
	flags.Lookup("source").Usage = "keep one source's keys for at least AGE, as `NAME=AGE[/HORIZON]` (repeatable)"
	flags.BoolVarP(&yes, "yes", "y", false, "accept a short retention without confirmation")
	flags.BoolVar(&dryRun, "dry-run", false, "count expired keys without deleting them")
	flags.BoolVar(&watch, "watch", false, "sweep repeatedly until interrupted")
	flags.Var(newDurationValue(&config.Interval, 5*time.Minute), "interval", "time between sweeps with --watch")
	flags.Var(newDurationValue(&config.Pause, 200*time.Millisecond), "pause", "time between batches, to let other writers proceed")
	flags.IntVar(&config.BatchSize, "batch-size", 5000, "maximum number of keys to delete per transaction")
	flags.IntVar(&config.MaxBatches, "max-batches", 0, "maximum number of batches per sweep (default: no limit)")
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
	return fmt.Sprintf("%s deleted in %v", quantity(r.Deleted, "key"), r.took.Round(time.Millisecond))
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

func newSweepJob(a *application, db *gorm.DB, config idempotency.SweeperConfig, out *bufio.Writer, stderr io.Writer) (*sweepJob, error) {
	const batchesPerProgressMessage = 10
	limited := config.MaxBatches > 0
	config.MaxBatches = cmp.Or(config.MaxBatches, batchesPerProgressMessage)
	config.Pause = cmp.Or(config.Pause, time.Nanosecond) // The library would treat zero as its default.
	sweeper, err := idempotency.NewSweeper(db, config)
	if err != nil {
		return nil, err
	}
	return &sweepJob{app: a, sweeper: sweeper, out: out, stderr: stderr, limited: limited}, nil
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
	if err := j.app.checkSourceFlags(ctx); err != nil { // With --watch, the table may have changed since the start.
		return err
	}
	result, sweepErr := j.sweep(ctx)
	if err := j.report(ctx, result, sweepErr); err != nil {
		return err
	}
	return j.app.checkAllKeysExpire(ctx)
}

// sweep deletes expired keys until none is left, a lock is unavailable, or --max-batches is reached. The result is
// valid even after an error.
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
		fmt.Fprintf(j.stderr, "%s, continuing...\n", result.summary())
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
		return fmt.Errorf("sweep stopped with %s: %w", s.summary(), err)
	case err != nil:
		return err
	case s.Busy:
		fmt.Fprintf(j.out, "%s. Stopped: another sweeper or transaction holds a lock.\n", s.summary())
	case s.CaughtUp:
		fmt.Fprintf(j.out, "%s. The sweep is complete.\n", s.summary())
	default:
		fmt.Fprintf(j.out, "%s. Stopped at --max-batches; expired keys may remain.\n", s.summary())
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
