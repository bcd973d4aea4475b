package idempotency

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestRunRestartsAfterPowersOfTwoAndHourly(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		passes int64
		since  time.Duration
		want   bool
	}{
		{passes: 1, since: 0, want: true},
		{passes: 3, since: 0, want: false},
		{passes: 64, since: 0, want: true},
		{passes: 100, since: 30 * time.Minute, want: false},
		{passes: 100, since: time.Hour, want: true},
	} {
		s := &Sweeper{passes: test.passes, restartedAt: time.Now().Add(-test.since)}
		if got := s.isRestartDue(); got != test.want {
			t.Errorf("after %d passes, %v since the last restart: got %t, want %t", test.passes, test.since, got, test.want)
		}
	}
}

func TestFailureSweepPausesBetweenWrites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var duration time.Duration
		var began time.Time
		runInTx := pauseBetweenWrites(func(context.Context, store.Access, store.TxFunc) error {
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
