package inbox

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Config configures an [Inbox]. The zero value is ready to use. In each field, 0 selects the default, and a negative value
// is rejected.
type Config struct {
	// Workers is the number of messages that [Inbox.Run] processes concurrently, at most 10,000. Each uses a connection
	// of the pool, so keep it below the pool's size. The default is 4, or 1 on SQLite.
	Workers int

	// MaxAttempts is the number of attempts after which a message becomes a dead letter. The default is 25.
	MaxAttempts int

	// Backoff returns the delay after a failed attempt, the first of which is 1. [New] calls it to find the longest delay,
	// and workers call it concurrently. By default the delay doubles from a second to six hours, so that 25 attempts take
	// about two and a half days.
	Backoff func(attempt int) time.Duration

	// Timeout limits an attempt, and is the deadline of the handler's context. If a process is killed, its messages are
	// retried 1.25 to 1.5 times Timeout after their attempts began. It is from a millisecond to a day. The default is a
	// minute.
	Timeout time.Duration

	// PollInterval is how often idle workers look for retries that are due, and for messages from other processes. It must
	// be at least a millisecond. The default is a second.
	PollInterval time.Duration
}

const (
	defaultWorkers      = 4
	defaultMaxAttempts  = 25
	defaultTimeout      = time.Minute
	defaultPollInterval = time.Second

	firstDefaultBackoff   = time.Second
	longestDefaultBackoff = 6 * time.Hour

	maxWorkers = 10_000
	maxTimeout = 24 * time.Hour

	// minDuration guards against a bare number, which would mean nanoseconds.
	minDuration = time.Millisecond
)

func (c Config) withDefaults(keys store.Store) Config {
	if !keys.HasRowLocks() { // A second handler would only wait for the first.
		c.Workers = cmp.Or(c.Workers, 1)
	}
	c.Workers = cmp.Or(c.Workers, defaultWorkers)
	c.MaxAttempts = cmp.Or(c.MaxAttempts, defaultMaxAttempts)
	c.Timeout = cmp.Or(c.Timeout, defaultTimeout)
	c.PollInterval = cmp.Or(c.PollInterval, defaultPollInterval)
	return c
}

func (c Config) validate() error {
	invalid := func(field, requirement string, value any) error {
		return &idempotency.ConfigError{Field: "inbox.Config." + field, Reason: fmt.Sprintf("must %s, got %v", requirement, value)}
	}
	switch {
	case c.Workers < 0 || c.Workers > maxWorkers:
		return invalid("Workers", fmt.Sprintf("be from 1 to %d", maxWorkers), c.Workers)
	case c.MaxAttempts < 0:
		return invalid("MaxAttempts", "not be negative", c.MaxAttempts)
	case c.Timeout < minDuration || c.Timeout > maxTimeout:
		return invalid("Timeout", fmt.Sprintf("be from %v to %v", minDuration, maxTimeout), c.Timeout)
	case c.PollInterval < minDuration:
		return invalid("PollInterval", fmt.Sprintf("be at least %v", minDuration), c.PollInterval)
	}
	return nil
}

// delayAfter returns the delay after a failed attempt. If Backoff panics, the default applies.
func (c Config) delayAfter(attempt int) (delay time.Duration) {
	longest := defaultBackoff(attempt)
	delay = longest - upTo(longest/10) // Messages that have failed together do not return together.
	if c.Backoff == nil {
		return delay
	}
	defer func() { _ = recover() }()
	return max(c.Backoff(attempt), 0)
}

func defaultBackoff(attempt int) time.Duration {
	const enoughDoublings = 20
	return min(firstDefaultBackoff<<min(attempt-1, enoughDoublings), longestDefaultBackoff)
}

// longestBackoff returns the longest delay between two attempts. Of a very long schedule, it examines the beginning.
func (c Config) longestBackoff() time.Duration {
	const examined = 1000
	backoff := c.delayAfter
	if c.Backoff == nil {
		backoff = defaultBackoff
	}
	var longest time.Duration
	for attempt := 1; attempt < min(c.MaxAttempts, examined); attempt++ {
		longest = max(longest, backoff(attempt))
	}
	return longest
}

// upTo returns a random duration from zero to limit.
func upTo(limit time.Duration) time.Duration {
	return rand.N(limit + 1) //nolint:gosec // Jitter is not a secret.
}
