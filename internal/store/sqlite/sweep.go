package sqlite

import (
	"context"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// NewSweep implements store.Store.
func (s *Store) NewSweep(retention store.RetentionPolicy, runInTx store.TxRunner) store.Sweep {
	return s.keys.NewSweep(sqlbase.SweepParams{
		Minimum:      retention.Minimum,
		RunInTx:      runInTx,
		Clock:        timeAgo,
		DeleteOldest: deleteOldest,
		CheckSchema:  s.CheckSchema,
		IsLocked:     IsLocked,
	})
}

// Deletable matches the keys that have been past both their expiry time and their minimum retention for at least grace.
func (*Store) Deletable(minimum store.Retentions, grace time.Duration) sqlbase.Condition {
	return sqlbase.Deletable(timeAgo, minimum, grace)
}

// Overdue matches the keys that a sweep could have deleted for at least grace.
func (*Store) Overdue(retention store.RetentionPolicy, grace time.Duration) sqlbase.Condition {
	return sqlbase.Overdue(timeAgo, retention, grace)
}

// RetentionApplies is store.Admin.RetentionApplies.
func (s *Store) RetentionApplies(ctx context.Context, e store.Executor, retentions store.Retentions) (bool, error) {
	return s.keys.RetentionApplies(ctx, e, timeAgo, retentions)
}

// timeAgo implements sqlbase.Clock.
func timeAgo(duration time.Duration) string {
	return fmt.Sprintf("strftime('%%Y-%%m-%%d %%H:%%M:%%f', 'now', '-%.3f seconds')", duration.Seconds())
}

// deleteOldest implements sqlbase.SweepParams.DeleteOldest.
func deleteOldest(table, condition string) string {
	due := "SELECT source, event_id FROM " + table + " WHERE " + condition + " ORDER BY expires_at LIMIT ?"
	return "DELETE FROM " + table + " WHERE (source, event_id) IN (" + due + ")"
}
