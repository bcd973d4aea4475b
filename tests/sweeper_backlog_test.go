package tests

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestSweeperRunContinuesWithBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for n := range 7 {
			requireProcessed(t, db, strconv.Itoa(n))
		}
		mustExec(t, db, "UPDATE idempotency_keys SET claimed_at = '2020-01-01 00:00:00', expires_at = '2020-01-02 00:00:00'")
		sweeper := newSweeper(t, db, idempotency.SweeperConfig{
			BatchSize:  2,
			MaxBatches: 1,
			Pause:      time.Millisecond,
			Interval:   time.Hour,
		})

		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		running.Go(func() { assertNoError(t, sweeper.Run(ctx)) })
		eventually(t, "the backlog is deleted", func() bool {
			return queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys") == 0
		})
	})
}
