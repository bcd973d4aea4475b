package idempotency

import (
	"testing"
	"time"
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
