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
	plugin  *Plugin
	db      *gorm.DB
	config  SweeperConfig
	running chan struct{} // one run at a time in this Sweeper
	store   store.Store
	sweep   store.Sweep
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
	return &Sweeper{plugin: p, db: db, config: config, running: make(chan struct{}, 1), store: keys, sweep: sweep}, nil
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
	retry := time.Second
	for ctx.Err() == nil {
		pause := s.config.Interval
		report, err := s.run(ctx, s.config.MaxBatches, true)
		if err != nil && ctx.Err() == nil {
			s.db.Logger.Error(ctx, "%s", err.Error())
			pause = min(retry, s.config.Interval)
			retry = min(2*retry, s.config.Interval)
		} else {
			retry = time.Second
			if backlog := !report.CaughtUp && !report.Busy; backlog {
				pause = min(s.config.Pause, s.config.Interval)
			}
		}
		s.sleep(ctx, pause-pause/20+rand.N(pause/10+1)) //nolint:gosec // jitter is no secret
	}
	return nil
}

func (s *Sweeper) sleep(ctx context.Context, pause time.Duration) {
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
	report, err := s.run(ctx, 1, false)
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
	return s.run(ctx, s.config.MaxBatches, false)
}

// run sweeps. If nothing is left, the next run goes on where this one has ended, or begins anew, since keys may have
// been made older.
func (s *Sweeper) run(ctx context.Context, batches int, goesOn bool) (report SweepReport, err error) {
	ctx = WithoutScope(ctx) // each batch commits by itself, also if a handler asks for it
	select {
	case s.running <- struct{}{}:
		defer func() { <-s.running }()
	case <-ctx.Done():
		return report, fmt.Errorf("idempotency: sweep: %w", ctx.Err())
	}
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
	for batch := 1; batch <= batches; batch++ {
		if err := ctx.Err(); err != nil {
			return report, fmt.Errorf("idempotency: sweep: %w", err)
		}
		result, err := s.sweep.Delete(ctx, int64(s.config.BatchSize))
		if err != nil || result.Busy {
			report.Busy = err == nil
			return report, err
		}
		report.Deleted += result.Deleted
		if result.Deleted > 0 {
			report.Batches++
		}
		if !result.More {
			report.CaughtUp = true
			if !goesOn {
				s.sweep.ResetCursor()
			}
			return report, nil
		}
		if batch < batches {
			s.sleep(ctx, s.config.Pause)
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
	var err error
	for more := true; more && err == nil; {
		err = txRunner(s.db, s.store)(ctx, store.ReadWrite, func(e store.Executor) (err error) {
			more, err = failureLog.SweepFailures(ctx, e.Conn, s.plugin.config.Retention)
			return err
		})
	}
	if err != nil && ctx.Err() == nil && !failureLog.IsTableInaccessible(err) {
		s.db.Logger.Warn(ctx, "idempotency: sweep the events that failed: %v", err)
	}
}
