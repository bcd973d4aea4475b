package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// requireRetryIn checks the delay of the only message, to the nearest hour.
func (a *app) requireRetryIn(want time.Duration) {
	a.t.Helper()
	var row struct{ RunAt, FailedAt time.Time }
	requireNoError(a.t, a.db.Table("idempotency_keys_inbox").Select("run_at", "failed_at").Take(&row).Error)
	requireEqual(a.t, "delay", row.RunAt.Sub(row.FailedAt).Round(time.Hour), want)
}

func TestRetryAfterSetsTheDelay(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const backoff = 3 * time.Hour
		steps := []struct {
			err  error
			want time.Duration
		}{
			{err: inbox.RetryAfter(errHandler, time.Hour), want: time.Hour},
			{err: fmt.Errorf("send: %w", inbox.RetryAfter(errHandler, 5*time.Hour)), want: 5 * time.Hour},
			{err: inbox.RetryAfter(nil, 2*time.Hour), want: 2 * time.Hour},
			{err: inbox.RetryAfter(errHandler, math.MaxInt64), want: day},
			{err: inbox.RetryAfter(errHandler, 0), want: backoff},
			{err: inbox.RetryAfter(errHandler, -time.Hour), want: backoff},
			{err: inbox.RetryAfter(errHandler, 30), want: backoff}, // A bare number means nanoseconds.
		}
		twoDays := idempotency.SourceConfig{Retention: 2 * day}
		a := newApp(t, setup{
			plugin: idempotency.Config{Sources: map[string]idempotency.SourceConfig{jobs: twoDays, "mail": twoDays, "github": twoDays}},
			inbox:  inbox.Config{MaxAttempts: len(steps) + 1, Backoff: constantBackoff(backoff)},
		})
		var result error
		a.Handle(jobs, func(*gorm.DB, inbox.Message) error { return result })
		a.HandleExternal("mail", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) { return nil, result })
		a.Webhook(webhook.GitHub(secret), func(*gorm.DB, webhook.Event) error { return result })
		for _, source := range []string{jobs, "mail", "github"} {
			a.addTo(source, 1)
			for _, step := range steps {
				result = step.err
				a.runOnce()
				a.requireRetryIn(step.want)
				a.makeDue()
			}
			result = inbox.RetryAfter(errHandler, time.Hour)
			a.runOnce() // Each attempt has counted, so this is the last.
			requireEqual(t, "stored error", a.onlyDeadLetter().LastError, errHandler.Error())
			a.exec("DELETE FROM idempotency_keys_inbox")
		}
	})
}

func TestPermanentOverridesRetryAfter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, func(*gorm.DB, inbox.Message) error {
			return inbox.RetryAfter(idempotency.Permanent(errors.New("the account is closed")), time.Hour)
		})
		a.add("a")
		a.runOnce()
		a.requireCounts(0, 1)
	})
}
