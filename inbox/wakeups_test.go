package inbox

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestPollsForAnUncommittedMessageStartSoonAndSlowDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWakeups()
		w.expect(store.MessageID{Source: "jobs"})
		added := time.Now()
		var ages []time.Duration
		for len(w.take(time.Now())) > 0 {
			ages = append(ages, time.Since(added))
			time.Sleep(time.Until(w.nextPoll(added.Add(time.Hour))))
		}
		if ages[1] >= time.Millisecond {
			t.Errorf("the second poll came after %v, want less than a millisecond", ages[1])
		}
		if len(ages) > 100 {
			t.Errorf("got %d polls for a message that never commits, want at most 100", len(ages))
		}
	})
}
