//go:build exhaustive

package inbox_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// The message has a single attempt, and would stay reserved for over an hour.
func TestShutdownTimeoutHandsMessagesOver(t *testing.T) {
	t.Parallel()
	registrations := map[string]func(a *app, work func(context.Context) error){
		"Handle": func(a *app, work func(context.Context) error) {
			a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
				return errors.Join(storeMessage(tx, m), work(tx.Statement.Context))
			})
		},
		"HandleExternal": func(a *app, work func(context.Context) error) {
			a.HandleExternal(jobs, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
				return nil, work(ctx)
			})
		},
		"ExternalResult": func(a *app, work func(context.Context) error) {
			a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
				return func(tx *gorm.DB) error { return errors.Join(storeMessage(tx, m), work(tx.Statement.Context)) }, nil
			})
		},
		"Webhook": func(a *app, work func(context.Context) error) {
			sender := webhook.GitHub(secret)
			sender.Source = jobs
			a.Webhook(sender, func(tx *gorm.DB, event webhook.Event) error {
				return errors.Join(storeEvent(tx, event), work(tx.Statement.Context))
			})
		},
	}
	for method, register := range registrations {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				next := newApp(t, singleAttempt())
				next.add("running", "waiting")
				for _, afterCancellation := range []func() error{
					func() error { return context.Canceled },
					func() error { return idempotency.Permanent(errHandler) },
					func() error { return idempotency.ErrSkip },
					func() error {
						newGate(t).pass()
						return errHandler
					},
				} {
					a := next.another(setup{inbox: inbox.Config{Workers: 1, MaxAttempts: 1, Timeout: time.Hour, ShutdownTimeout: time.Millisecond}})
					started := make(chan inbox.Message, 2)
					register(a, func(ctx context.Context) error {
						message, _ := inbox.FromContext(ctx)
						started <- message
						<-ctx.Done()
						return afterCancellation()
					})
					stop := a.start()
					message := receive(t, started)
					requireNoError(t, stop())
					requireEqual(t, "message", message.ID, "running")
					requireEqual(t, "attempt", message.Attempt, 1)
					a.requireLogged("was cancelled after Config.ShutdownTimeout", 1)
					a.requireLogged("did not finish", 0)
					a.requireOrders()
				}
				next.Handle(jobs, storeMessage)
				next.runOnce()
				next.requireOrders("running", "waiting")
			})
		})
	}
}

func TestShutdownDoesNotWaitForAStuckHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 1000, Backoff: constantBackoff(0), Timeout: shortTimeout}})
		stuck := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			defer stuck.pass()
			return storeMessage(tx, m)
		})
		a.add("a")
		stop := a.start()
		receive(t, stuck.arrived)
		requireNoError(t, stop())
		a.requireOrders()
		a.requireCounts(1, 0)
	})
}
