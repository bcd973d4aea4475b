package idempotency

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// failureSweepAttempts covers conflicts with other sweepers, which delete the same rows.
const failureSweepAttempts = 3

// sweepFailures deletes expired and resolved failures. It deletes all of them, because a resolved failure would be
// listed again once its key is swept. It reports whether a lock has prevented that. Other errors are only logged.
func (s *Sweeper) sweepFailures(ctx context.Context) (blocked bool) {
	failureLog := s.store.Failures()
	runInTx := pauseBetweenWrites(txRunner(s.db, s.store), s.config.Pause)
	var err error
	for range failureSweepAttempts {
		err = failureLog.DeleteObsoleteFailures(ctx, runInTx, s.plugin.config.Retention)
		switch {
		case err == nil, ctx.Err() != nil, failureLog.IsTableInaccessible(err): // Deliveries report a missing table.
			return false
		case s.store.IsLockTimeout(err):
			return true
		}
		if !failureLog.IsTransient(err) {
			break
		}
	}
	s.db.Logger.Warn(ctx, "idempotency: cannot sweep the failures table: %v", err)
	return false
}

// pauseBetweenWrites returns a runner that leaves SQLite's write lock to the application for as long as its last write
// transaction took, up to maxPause. These transactions are too small to justify a whole SweeperConfig.Pause each.
func pauseBetweenWrites(runInTx store.TxRunner, maxPause time.Duration) store.TxRunner {
	var pause time.Duration
	return func(ctx context.Context, access store.Access, fn func(store.Executor) error) error {
		if access == store.ReadOnly {
			return runInTx(ctx, access, fn)
		}
		sleep(ctx, pause)
		began := time.Now()
		err := runInTx(ctx, access, fn)
		pause = min(time.Since(began), maxPause)
		return err
	}
}
