package inbox

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// pausesOf returns the waits of 100 turns, on the test's simulated clock.
func pausesOf(t *testing.T, work, idle time.Duration) (pauses []time.Duration) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		turns := writeTurns{holder: make(chan struct{}, 1)}
		for range 100 {
			began := time.Now()
			end := turns.take(t.Context())
			if waited := time.Since(began); waited > 0 {
				pauses = append(pauses, waited)
			}
			time.Sleep(work)
			end()
			time.Sleep(idle)
		}
	})
	return pauses
}

func TestOnlyABacklogPausesForOtherWriters(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		work, idle time.Duration
		pauses     int
	}{
		"a backlog of quick handlers": {work: 20 * time.Millisecond, pauses: 3},
		"a backlog of slow handlers":  {work: 2 * time.Second, pauses: 99},
		"steady traffic":              {work: 20 * time.Millisecond, idle: 10 * time.Millisecond},
		"occasional slow handlers":    {work: 2 * time.Second, idle: writePause},
	} {
		got := pausesOf(t, test.work, test.idle)
		if !slices.Equal(got, slices.Repeat([]time.Duration{writePause}, test.pauses)) {
			t.Errorf("%s: got the pauses %v, want %d of %v", name, got, test.pauses, writePause)
		}
	}
}

func TestCancelledWaitDoesNotEndAnothersTurn(t *testing.T) {
	t.Parallel()
	turns := writeTurns{holder: make(chan struct{}, 1)}
	endFirst := turns.take(t.Context())
	endFirst()
	turns.take(t.Context())

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	turns.take(ctx)()
	endFirst()
	if len(turns.holder) != 1 {
		t.Error("the second turn has ended")
	}
}
