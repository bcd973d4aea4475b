package idempotency

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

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
