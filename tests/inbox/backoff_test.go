package inbox_test

import (
	"context"
	"math"
	"math/rand/v2"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// backoff is a copy of the function in docs/inbox.md.
func backoff(attempt int) time.Duration {
	doublings := min(attempt-1, 6) // An unlimited shift would overflow.
	longest := min(time.Second<<doublings, time.Minute)
	return longest - rand.N(longest/2)
}

func TestManualPrintsTheTestedBackoff(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../docs/inbox.md")
	requireNoError(t, err)
	source, err := os.ReadFile("backoff_test.go")
	requireNoError(t, err)
	unindented := strings.ReplaceAll(string(manual), "\n   ", "\n")
	function := regexp.MustCompile(`(?ms)^func backoff.*?^}`)
	requireEqual(t, "the manual's function", function.FindString(unindented), string(function.Find(source)))
}

func TestPrintedBackoffDelaysLateAttempts(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Backoff: backoff, MaxAttempts: 1000}})
		var attempts list[int]
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			attempts.add(m.Attempt)
			return errHandler
		})
		a.add("a")
		for _, attempt := range []int{34, 64, 999} {
			a.exec("UPDATE idempotency_keys_inbox SET attempts = ?", attempt-1)
			a.makeDue()
			a.runOnce()
		}
		requireList(t, "attempts", &attempts, 34, 64, 999)
		a.requireCounts(1, 0)
		a.requireLogged("Config.Backoff", 0)
	})
}

func TestOverflowingBackoffIsReported(t *testing.T) {
	t.Parallel()
	capped := func(delay time.Duration) time.Duration { return min(delay, time.Minute) }
	shift := func(n int) time.Duration { return capped(time.Second << n) }
	power := func(n int) time.Duration { return capped(time.Duration(math.Pow(2, float64(n))) * time.Second) }
	for name, c := range map[string]struct {
		config inbox.Config
		want   string
	}{
		"shift":             {inbox.Config{MaxAttempts: 1000, Backoff: shift}, "attempt 34"},
		"in the last delay": {inbox.Config{MaxAttempts: 35, Backoff: shift}, "attempt 34"},
		"power":             {inbox.Config{MaxAttempts: 1000, Backoff: power}, "attempt 34"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newAppWithoutTable(t, setup{inbox: c.config})
			a.requireLogged("Config.Backoff overflows at "+c.want+",", 1)
		})
	}
}

// With jitter, an overflow is a panic, because rand.N rejects a negative limit.
func TestPanickingBackoffIsReported(t *testing.T) {
	t.Parallel()
	unlimited := func(attempt int) time.Duration {
		longest := min(time.Second<<attempt, time.Minute)
		return longest - rand.N(longest/2)
	}
	a := newAppWithoutTable(t, setup{inbox: inbox.Config{MaxAttempts: 1000, Backoff: unlimited}})
	a.requireLogged("Config.Backoff panics at attempt 34,", 1)
}

func TestCorrectBackoffIsNotReported(t *testing.T) {
	t.Parallel()
	a := newAppWithoutTable(t, setup{})
	for name, config := range map[string]inbox.Config{
		"default":             {MaxAttempts: 1000},
		"constant":            {MaxAttempts: 1000, Backoff: constantBackoff(time.Second)},
		"zero":                {MaxAttempts: 1000, Backoff: constantBackoff(0)},
		"negative for zero":   {MaxAttempts: 1000, Backoff: constantBackoff(-1)},
		"jitter below zero":   {MaxAttempts: 1000, Backoff: func(int) time.Duration { return rand.N(time.Minute) - 10*time.Second }},
		"immediate at first":  {MaxAttempts: 1000, Backoff: func(n int) time.Duration { return time.Duration(n/100) * time.Second }},
		"too few to overflow": {MaxAttempts: 34, Backoff: func(n int) time.Duration { return min(time.Second<<n, time.Minute) }},
	} {
		_, err := inbox.New(a.db, config)
		requireNoError(t, err)
		if log := a.log.String(); strings.Contains(log, "Config.Backoff") {
			t.Fatalf("%s: got a warning:\n%s", name, log)
		}
	}
}

func TestNewCallsBackoffOnceForEachRetry(t *testing.T) {
	t.Parallel()
	var attempts list[int]
	newAppWithoutTable(t, setup{inbox: inbox.Config{MaxAttempts: 4, Backoff: func(attempt int) time.Duration {
		attempts.add(attempt)
		return time.Second
	}}})
	requireList(t, "attempts", &attempts, 1, 2, 3)
}

func TestDefaultRetriesOfAnExternalCallEndWithinADay(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, c := range map[string]struct {
			config                  inbox.Config
			wantCalls, wantHandlers int
		}{
			"default":     {wantCalls: 18, wantHandlers: 25},
			"MaxAttempts": {config: inbox.Config{MaxAttempts: 20}, wantCalls: 20, wantHandlers: 20},
			"Backoff":     {config: inbox.Config{Backoff: constantBackoff(time.Minute)}, wantCalls: 25, wantHandlers: 25},
		} {
			a := newApp(t, setup{})
			var err error
			a.Inbox, err = inbox.New(a.db, c.config)
			requireNoError(t, err)
			var calls, handlers list[int]
			a.HandleExternal("charges", func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
				calls.add(m.Attempt)
				return func(*gorm.DB) error { return errHandler }, nil
			})
			a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
				handlers.add(m.Attempt)
				return errHandler
			})
			requireNoError(t, a.Add(a.db, inbox.Message{Source: "charges", ID: "a"}))
			a.add("a")
			a.drain()
			requireEqual(t, name+": calls", len(calls.all()), c.wantCalls)
			requireEqual(t, name+": attempts of the handler", len(handlers.all()), c.wantHandlers)
		}
	})
}
