package idempotency

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestFailureSweepPausesBetweenWrites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var duration time.Duration
		var began time.Time
		runInTx := pauseBetweenWrites(func(context.Context, store.Access, func(store.Executor) error) error {
			began = time.Now()
			time.Sleep(duration)
			return nil
		}, time.Minute)

		for i, step := range []struct {
			access    store.Access
			duration  time.Duration
			wantPause time.Duration
		}{
			{access: store.ReadWrite, duration: time.Second, wantPause: 0},
			{access: store.ReadOnly, duration: time.Hour, wantPause: 0},
			{access: store.ReadWrite, duration: time.Hour, wantPause: time.Second},
			{access: store.ReadWrite, wantPause: time.Minute},
		} {
			duration = step.duration
			called := time.Now()
			if err := runInTx(t.Context(), step.access, nil); err != nil || began.Sub(called) != step.wantPause {
				t.Errorf("step %d: got %v after a pause of %v, want a pause of %v", i, err, began.Sub(called), step.wantPause)
			}
		}
	})
}
