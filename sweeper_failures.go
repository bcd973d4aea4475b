package idempotency

import "context"

// sweepFailures deletes expired and resolved failures. It deletes all of them, because a resolved failure would be
// listed again once its key is swept. Errors are only logged.
func (s *Sweeper) sweepFailures(ctx context.Context) {
	failureLog := s.store.Failures()
	err := failureLog.DeleteObsoleteFailures(ctx, txRunner(s.db, s.store), s.plugin.config.Retention)
	if err == nil || ctx.Err() != nil {
		return
	}
	// Deliveries report a missing table, and a lock is routine on a database that has one writer at a time.
	if !failureLog.IsTableInaccessible(err) && !s.store.IsLockTimeout(err) {
		s.db.Logger.Warn(ctx, "idempotency: sweep the events that failed: %v", err)
	}
}
