package idempotency

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Defaults and limits of [SweeperConfig].
const (
	defaultBatchSize  = 5000
	defaultMaxBatches = 200
	defaultPause      = 200 * time.Millisecond
	defaultInterval   = 5 * time.Minute

	// maxBatchSize keeps a batch a short transaction: an uncommitted delete blocks a claim of the same key.
	maxBatchSize = 100_000
)

// firstRetryDelay is how long Run waits after the first of a series of failed sweeps.
const firstRetryDelay = time.Second

// SweeperConfig sets up a [Sweeper]. The zero value is ready to use; in each field 0 means the default and a negative
// value is refused. It sets the pace of a sweep, not which keys are deleted.
type SweeperConfig struct {
	// BatchSize is how many keys one transaction deletes or backfills at most, up to 100,000. 5,000 by default.
	BatchSize int

	// MaxBatches is how many batches one Sweep runs at most, including those that only backfill. 200 by default.
	MaxBatches int

	// Pause is the time between two batches, for claims and vacuum to get ahead. 200 ms by default.
	Pause time.Duration

	// Interval is how long Run waits once no backlog is left, jittered by a tenth. 5 minutes by default.
	Interval time.Duration
}

// Sweeper deletes the keys whose retention is over, by the database's clock, in small transactions. Every process of an
// application can run one, and so can several applications that share a table: only one at a time sweeps it. Its
// methods may be called from several goroutines.
//
// A key is deleted after the expiry time that it was claimed with. If this plugin's Config sets a longer retention
// explicitly, the key is kept for that long.
//
// Keys stored before the table had the column expires_at are kept for this plugin's retention. When a batch has nothing
// more to delete, it backfills their expiry times.
type Sweeper struct {
	plugin *Plugin
	db     *gorm.DB
	config SweeperConfig
	store  store.Store
	sweep  store.Sweep

	// running is a lock that allows one run at a time. It is a channel so that a context can cancel the wait.
	running chan struct{}
}

// SweepReport is what one run did.
type SweepReport struct {
	Deleted  int64 // keys
	Batches  int   // transactions that deleted any
	CaughtUp bool  // nothing is left to do: see Sweep for what may be overdue all the same
	Busy     bool  // another sweeper was at work on the table, and this run left it alone
	Duration time.Duration
}

// NewSweeper returns a sweeper of the table of the plugin that db is registered with. It does no I/O and starts
// nothing.
//
// Errors: [ConfigError]; [ErrUnsupported] for a handle in a transaction, which would keep every deleted row until it
// ends; those of [Do] for a bad handle.
func NewSweeper(db *gorm.DB, config SweeperConfig) (*Sweeper, error) {
	p, keys, err := storeOf(db)
	if err != nil {
		return nil, err
	}
	if _, ok := gormconn.ConnOf(db).(gorm.TxBeginner); !ok {
		return nil, store.Unsupported("a sweeper on a handle in a transaction, or that cannot begin one")
	}
	config = config.withDefaults()
	if err := config.validate(); err != nil {
		return nil, err
	}
	db = db.Session(&gorm.Session{NewDB: true})
	sweep := keys.NewSweep(p.retention, txRunner(db, keys))
	return &Sweeper{
		plugin:  p,
		db:      db,
		config:  config,
		store:   keys,
		sweep:   sweep,
		running: make(chan struct{}, 1),
	}, nil
}

func (c SweeperConfig) withDefaults() SweeperConfig {
	if c.BatchSize == 0 {
		c.BatchSize = defaultBatchSize
	}
	if c.MaxBatches == 0 {
		c.MaxBatches = defaultMaxBatches
	}
	if c.Pause == 0 {
		c.Pause = defaultPause
	}
	if c.Interval == 0 {
		c.Interval = defaultInterval
	}
	return c
}

func (c SweeperConfig) validate() error {
	switch {
	case c.BatchSize < 0 || c.BatchSize > maxBatchSize:
		return &ConfigError{Field: "BatchSize", Reason: fmt.Sprintf("is %d, and must be from 1 to %d", c.BatchSize, maxBatchSize)}
	case c.MaxBatches < 0:
		return &ConfigError{Field: "MaxBatches", Reason: fmt.Sprintf("is %d, and must not be negative", c.MaxBatches)}
	case c.Pause < 0:
		return &ConfigError{Field: "Pause", Reason: fmt.Sprintf("is %v, and must not be negative", c.Pause)}
	case c.Interval < 0:
		return &ConfigError{Field: "Interval", Reason: fmt.Sprintf("is %v, and must not be negative", c.Interval)}
	}
	return nil
}

// Run sweeps immediately and then every Interval until ctx ends, and then returns nil; no goroutine outlives it. If a
// sweep reaches MaxBatches with a backlog left, the next one starts after Pause. A sweep that fails is logged and
// observed, and retried after a delay that doubles from a second up to Interval.
func (s *Sweeper) Run(ctx context.Context) error {
	retryDelay := firstRetryDelay
	for ctx.Err() == nil {
		report, err := s.runAndKeepCursor(ctx, s.config.MaxBatches)
		if err != nil && ctx.Err() == nil {
			s.db.Logger.Error(ctx, "%s", err.Error())
			sleep(ctx, jitter(min(retryDelay, s.config.Interval)))
			retryDelay = min(2*retryDelay, s.config.Interval)
			continue
		}
		retryDelay = firstRetryDelay
		sleep(ctx, jitter(s.pauseAfter(report)))
	}
	return nil
}

// pauseAfter returns how long Run waits after a successful sweep.
func (s *Sweeper) pauseAfter(report SweepReport) time.Duration {
	hasBacklog := !report.CaughtUp && !report.Busy
	if hasBacklog {
		return min(s.config.Pause, s.config.Interval)
	}
	return s.config.Interval
}

// jitter returns a random duration within 5% of d.
func jitter(d time.Duration) time.Duration {
	return d - d/20 + rand.N(d/10+1) //nolint:gosec // Jitter need not be unpredictable.
}

// sleep returns after pause, or when ctx is done.
func sleep(ctx context.Context, pause time.Duration) {
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// SweepOnce deletes one batch in a transaction of its own, and returns how many keys it deleted: 0 when nothing is left
// to delete, or when another sweeper is at work on the table. Errors are those of [Sweeper.Sweep].
func (s *Sweeper) SweepOnce(ctx context.Context) (int64, error) {
	report, err := s.runAndResetCursor(ctx, 1)
	return report.Deleted, err
}

// Sweep deletes batches until nothing is left to do, or MaxBatches are done, or ctx ends. Each batch is a transaction
// of its own: the report says what is deleted, also beside an error. Run goes on where its last sweep has ended, and
// on PostgreSQL looks again once an hour for the keys that it skipped: those that were locked, protected by
// Config.Retention, or referenced by a foreign key. On MySQL and SQLite it looks again whenever it has caught up, and
// such a foreign key fails the sweep unless it has ON DELETE.
//
// Errors: [ErrSchema] for a table that is not ours, before anything is deleted; the context's; the database's.
func (s *Sweeper) Sweep(ctx context.Context) (SweepReport, error) {
	return s.runAndResetCursor(ctx, s.config.MaxBatches)
}

// runAndKeepCursor sweeps, and lets the next run resume where this one ended.
func (s *Sweeper) runAndKeepCursor(ctx context.Context, maxBatches int) (SweepReport, error) {
	if err := s.lock(ctx); err != nil {
		return SweepReport{}, err
	}
	defer s.unlock()
	return s.run(ctx, maxBatches)
}

// runAndResetCursor sweeps. If it catches up, the next run starts from the beginning, because keys may be backdated in
// the meantime.
func (s *Sweeper) runAndResetCursor(ctx context.Context, maxBatches int) (SweepReport, error) {
	if err := s.lock(ctx); err != nil {
		return SweepReport{}, err
	}
	defer s.unlock()
	report, err := s.run(ctx, maxBatches)
	if err != nil {
		return report, err
	}
	if report.CaughtUp {
		s.sweep.ResetCursor()
	}
	return report, nil
}

func (s *Sweeper) lock(ctx context.Context) error {
	select {
	case s.running <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("idempotency: sweep: %w", ctx.Err())
	}
}

func (s *Sweeper) unlock() { <-s.running }

// run deletes up to maxBatches batches, and reports the result to Config.Observe. The caller must hold the lock.
func (s *Sweeper) run(ctx context.Context, maxBatches int) (report SweepReport, err error) {
	ctx = WithoutScope(ctx) // Each batch commits separately, even if a handler started the sweep.
	began := time.Now()
	defer func() {
		report.Duration = time.Since(began)
		err = store.WithContextError(ctx, err)
		s.plugin.observe(ctx, s.db, Observation{Kind: Swept, Count: report.Deleted, Duration: report.Duration, Err: err})
	}()

	if err := s.sweep.Prepare(ctx); err != nil {
		return report, fmt.Errorf("idempotency: sweep: %w", err)
	}
	s.sweepFailures(ctx) // while the keys are there that say which events have taken effect
	for batch := 1; batch <= maxBatches; batch++ {
		if err := ctx.Err(); err != nil {
			return report, fmt.Errorf("idempotency: sweep: %w", err)
		}
		result, err := s.sweep.Delete(ctx, int64(s.config.BatchSize))
		if err != nil {
			return report, err
		}
		if result.Busy {
			report.Busy = true
			return report, nil
		}
		report.Deleted += result.Deleted
		if result.Deleted > 0 {
			report.Batches++
		}
		if !result.More {
			report.CaughtUp = true
			return report, nil
		}
		if batch < maxBatches {
			sleep(ctx, s.config.Pause)
		}
	}
	return report, nil
}

// sweepFailures deletes expired and resolved failures. It deletes all of them, because a resolved failure would be
// listed again once its key is swept. Errors are only logged.
func (s *Sweeper) sweepFailures(ctx context.Context) {
	failureLog := s.store.Failures()
	if failureLog == nil {
		return
	}
	err := s.deleteFailures(ctx, failureLog)
	if err == nil || ctx.Err() != nil {
		return
	}
	if !failureLog.IsTableInaccessible(err) {
		s.db.Logger.Warn(ctx, "idempotency: sweep the events that failed: %v", err)
	}
}

// deleteFailures deletes batches of failures, each in its own transaction, until none is left to delete.
func (s *Sweeper) deleteFailures(ctx context.Context, failureLog store.FailureLog) error {
	runInTx := txRunner(s.db, s.store)
	for more := true; more; {
		err := runInTx(ctx, store.ReadWrite, func(e store.Executor) (err error) {
			more, err = failureLog.SweepFailures(ctx, e.Conn, s.plugin.config.Retention)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
