package inbox

import (
	"testing"
	"time"
)

func TestDefaultScheduleLastsTwoAndAHalfDays(t *testing.T) {
	t.Parallel()
	config := Config{MaxAttempts: defaultMaxAttempts}
	var total time.Duration
	for attempt := 1; attempt < config.MaxAttempts; attempt++ {
		total += config.delayAfter(attempt)
	}
	if total < 56*time.Hour || total > 64*time.Hour {
		t.Errorf("the delays add up to %v, want about 60 hours", total)
	}
	if first := config.delayAfter(1); first < 900*time.Millisecond || first > time.Second {
		t.Errorf("the first delay is %v, want about a second", first)
	}
	if got := config.sampleBackoff().longest; got != 6*time.Hour {
		t.Errorf("the longest delay is %v, want 6 hours", got)
	}
}

func TestDefaultScheduleOfAnExternalCallLastsLessThanADay(t *testing.T) {
	t.Parallel()
	attempts := Config{}.attemptLimits()[external]
	total := time.Duration(attempts+maxPauses)*defaultTimeout*3/2 + maxPauses*longestPauseDelay
	for attempt := 1; attempt < attempts; attempt++ {
		total += defaultBackoff(attempt)
	}
	if total >= 23*time.Hour {
		t.Errorf("the attempts can take %v, which leaves no time to wait for a worker", total)
	}
}

func TestBackoffCannotStopAWorker(t *testing.T) {
	t.Parallel()
	panicking := Config{Backoff: func(int) time.Duration { panic("no schedule") }}
	if got := panicking.delayAfter(1000); got < 5*time.Hour {
		t.Errorf("got %v after a panic, want the default of about 6 hours", got)
	}
	negative := Config{Backoff: func(int) time.Duration { return -time.Hour }}
	if got := negative.delayAfter(1); got != 0 {
		t.Errorf("got %v for a negative delay, want 0", got)
	}
}
