package inbox_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

const forgottenKey = "may have forgotten"

// caller is an app whose jobs call a service.
type caller struct {
	*app

	calls atomic.Int64

	// firstCall returns the outcome of the service's first call. Later calls succeed.
	firstCall func(ctx context.Context) error
}

// newCaller uses config as it is, so that the default schedule can apply.
func newCaller(t *testing.T, config inbox.Config) *caller {
	t.Helper()
	c := &caller{app: newApp(t, setup{}), firstCall: func(context.Context) error { return inbox.RetryAfter(errHandler, time.Hour) }}
	var err error
	c.Inbox, err = inbox.New(c.db, config)
	requireNoError(t, err)
	c.HandleExternal(jobs, func(ctx context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		record := func(tx *gorm.DB) error { return storeMessage(tx, m) }
		if c.calls.Add(1) == 1 {
			return record, c.firstCall(ctx)
		}
		return record, nil
	})
	return c
}

// passTime moves every time in the inbox's table into the past.
func (a *app) passTime(elapsed time.Duration) {
	a.t.Helper()
	earlier := func(column string) string {
		seconds := strconv.Itoa(int(elapsed.Seconds()))
		switch {
		case testdb.Of(a.t).Has(testdb.PostgreSQL):
			return column + " - INTERVAL '" + seconds + " seconds'"
		case testdb.Of(a.t).Has(testdb.SQLite):
			return "strftime('%Y-%m-%d %H:%M:%f000', " + column + ", '-" + seconds + " seconds')"
		}
		return column + " - INTERVAL " + seconds + " SECOND"
	}
	var assignments []string
	for _, column := range []string{"run_at", "received_at", "failed_at", "safe_until", "held_until"} {
		assignments = append(assignments, column+" = "+earlier(column))
	}
	a.exec("UPDATE idempotency_keys_inbox SET " + strings.Join(assignments, ", "))
}

// unfinishedCalls are the ways in which the first attempt of a message can leave the outcome of its call unknown.
var unfinishedCalls = map[string]func(c *caller){
	"RetryAfter": func(c *caller) { c.runOnce() },
	"pause": func(c *caller) {
		c.runOnce()
		c.exec("UPDATE idempotency_keys_inbox SET attempts = 0, pauses = 1")
	},
	"kill": func(c *caller) {
		c.runOnce()
		c.exec("UPDATE idempotency_keys_inbox SET running = TRUE, failed_at = NULL, last_error = '', run_at = " + c.fromNow(90*time.Second))
	},
	"shutdown": func(c *caller) {
		ctx, shutDown := context.WithCancel(c.t.Context())
		defer shutDown()
		c.firstCall = func(ctx context.Context) error {
			shutDown()
			<-ctx.Done()
			return ctx.Err()
		}
		requireNoError(c.t, c.Run(ctx))
		c.requireLogged("was cancelled after Config.ShutdownTimeout", 1)
	},
}

func eachUnfinishedCall(t *testing.T, test func(t *testing.T, c *caller, attempt func())) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, attempt := range unfinishedCalls {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				c := newCaller(t, inbox.Config{ShutdownTimeout: time.Millisecond})
				test(t, c, func() { attempt(c) })
			})
		}
	})
}

func TestCallIsNotRepeatedAfterItsServiceMayHaveForgottenTheKey(t *testing.T) {
	t.Parallel()
	eachUnfinishedCall(t, func(t *testing.T, c *caller, attempt func()) {
		c.add("a")
		attempt()
		c.passTime(day)
		c.runOnce()
		requireEqual(t, "calls", c.calls.Load(), 1)
		requireContains(t, c.onlyDeadLetter().LastError, forgottenKey)
		c.requireLogged("is a dead letter", 1)

		c.passTime(2 * day)
		c.retry(inbox.Filter{}, 1)
		c.passTime(2 * day)
		c.runOnce()
		c.requireOrders("a")
		c.requireEmpty()
	})
}

func TestCallOfAnOldBacklogIsRepeatedWithinADay(t *testing.T) {
	t.Parallel()
	eachUnfinishedCall(t, func(t *testing.T, c *caller, attempt func()) {
		c.add("a")
		c.passTime(5 * day)
		attempt()
		c.passTime(22 * time.Hour)
		c.runOnce()
		c.requireOrders("a")
		c.requireEmpty()
	})
}

func TestLateCallOfAProcessedEventIsADuplicate(t *testing.T) {
	t.Parallel()
	eachUnfinishedCall(t, func(t *testing.T, c *caller, attempt func()) {
		c.add("a")
		attempt()
		_, err := idempotency.Do(c.db, jobs, "a", job("a").Body, func(*gorm.DB) error { return nil })
		requireNoError(t, err)
		c.passTime(2 * day)
		c.runOnce()
		requireEqual(t, "calls", c.calls.Load(), 1)
		c.requireEmpty()
	})
}

func TestOwnScheduleRepeatsALateCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, config := range []inbox.Config{{MaxAttempts: 18}, {Backoff: constantBackoff(time.Hour)}} {
			c := newCaller(t, config)
			c.add("a")
			c.runOnce()
			c.passTime(2 * day)
			c.runOnce()
			c.requireOrders("a")
		}
	})
}

func TestTransactionalHandlerIsRetriedAfterADay(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		c := newCaller(t, inbox.Config{})
		result := inbox.RetryAfter(errHandler, time.Hour)
		c.Handle("local", func(tx *gorm.DB, m inbox.Message) error { return errors.Join(storeMessage(tx, m), result) })
		c.addTo("local", 1)
		c.runOnce()
		result = nil
		c.passTime(2 * day)
		c.runOnce()
		c.requireOrders("local 0")
	})
}

func TestLateCallHoldsBackItsOrderingKeyUntilItIsRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		c := newCaller(t, inbox.Config{})
		for _, id := range []string{"a", "b"} {
			requireNoError(t, c.Add(c.db, inbox.Message{Source: jobs, ID: id, OrderingKey: "order-7"}))
		}
		c.runOnce()
		c.passTime(2 * day)
		c.runOnce()
		c.requireCounts(1, 1)
		c.requireLogged(forgottenKey, 1)
		requireContains(t, c.onlyDeadLetter().LastError, errHandler.Error())

		c.retry(inbox.Filter{}, 1)
		c.runOnce()
		c.requireOrders("a", "b") // The second has waited for two days, but was never attempted.
	})
}

// A hold clears the time of the failure.
func TestCallThatWasHeldAfterItsAttemptIsNotRepeatedLate(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		c := newCaller(t, inbox.Config{})
		requireNoError(t, c.Add(c.db, inbox.Message{Source: jobs, ID: "second", OrderingKey: "order-7"}))
		c.runOnce()

		// The first message was committed late, and has failed.
		requireNoError(t, c.Add(c.db, inbox.Message{Source: jobs, ID: "first", OrderingKey: "order-7"}))
		c.exec("UPDATE idempotency_keys_inbox SET ordering_position = -1, run_at = " + c.fromNow(day) + " WHERE event_id = 'first'")
		c.passTime(2 * time.Hour)
		c.runOnce()
		c.waitForCondition("COUNT(*) = 1 FROM idempotency_keys_inbox WHERE attempts = 1 AND failed_at IS NULL")

		c.passTime(day)
		c.runOnce()
		c.requireOrders("first")
		requireContains(t, c.onlyDeadLetter().LastError, forgottenKey)
	})
}

// A long call stands in for an outage of the database, which also delays the record of the failure.
func TestFailureThatIsRecordedLateDoesNotMakeTheCallRecent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		config := inbox.Config{Timeout: day}
		c := newCaller(t, config)
		c.add("a")
		synctest.Test(t, func(t *testing.T) {
			slow := connect(t, c.dsn, setup{})
			in, err := inbox.New(slow.db, config)
			requireNoError(t, err)
			in.HandleExternal(jobs, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
				time.Sleep(day - time.Minute)
				return nil, errHandler
			})
			requireNoError(t, in.RunOnce(t.Context()))
		})
		c.waitForCondition("running AND failed_at IS NULL FROM idempotency_keys_inbox")
		c.passTime(2 * day)
		c.runOnce()
		requireContains(t, c.onlyDeadLetter().LastError, forgottenKey)
	}, testdb.SQLite)
}

func TestShutdownDuringACallKeepsThePreviousError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		c := newCaller(t, inbox.Config{ShutdownTimeout: time.Millisecond})
		c.add("a")
		c.exec("UPDATE idempotency_keys_inbox SET last_error = 'connection refused'")
		unfinishedCalls["shutdown"](c)
		c.passTime(day)
		c.runOnce()
		requireContains(t, c.onlyDeadLetter().LastError, "connection refused")
	})
}
