package postgres

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// DeleteObsoleteFailures implements store.FailureLog.
func (s *Store) DeleteObsoleteFailures(ctx context.Context, runInTx store.TxRunner, retention time.Duration) error {
	for more := true; more; {
		err := runInTx(ctx, store.ReadWrite, func(e store.Executor) (err error) {
			more, err = s.SweepFailures(ctx, e.Conn, retention)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
