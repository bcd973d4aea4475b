package inbox_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestShutdownFinishesRunningHandlers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 1}})
		running := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			running.pass()
			return errors.Join(tx.Statement.Context.Err(), storeMessage(tx, m))
		})
		a.add("running", "waiting")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		result := inBackground(func() error { return a.Run(ctx) })
		receive(t, running.arrived)

		cancel()
		select {
		case err := <-result:
			t.Fatalf("Run returned %v while a handler was running", err)
		case <-time.After(50 * time.Millisecond):
		}
		running.open()
		requireNoError(t, receive(t, result))
		a.requireOrders("running")

		a.runOnce() // The other message is still due.
		a.requireOrders("running", "waiting")
	})
}

func TestCancelledContextStartsNoHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		requireNoError(t, a.Run(ctx))
		requireError(t, a.RunOnce(ctx), context.Canceled)
		a.requireOrders()
		a.runOnce()
		a.requireOrders("a")
	})
}

func TestHandlerMayFinishBeforeTheShutdownTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 1, ShutdownTimeout: time.Hour}})
		for source, result := range map[string]error{"succeeds": nil, "fails": errHandler} {
			ctx, cancel := context.WithCancel(t.Context())
			a.Handle(source, func(tx *gorm.DB, m inbox.Message) error {
				cancel()
				time.Sleep(20 * time.Millisecond) // This is the handler's work.
				return errors.Join(storeMessage(tx, m), result)
			})
			a.addTo(source, 1)
			requireNoError(t, a.Run(ctx))
		}
		a.requireOrders("succeeds 0")
		a.requireCounts(0, 1)
	})
}

func TestCallThatSucceedsAtTheShutdownTimeoutIsRecorded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: time.Hour, ShutdownTimeout: time.Millisecond}})
		shutdowns := make(chan context.CancelFunc, 1)
		a.HandleExternal(jobs, func(ctx context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			shutDown := <-shutdowns
			shutDown()
			<-ctx.Done()
			return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
		})
		a.add("a")
		eventually(t, "the result is recorded", func() bool { // A busy machine may miss the second that it has for that.
			ctx, cancel := context.WithCancel(t.Context())
			shutdowns <- cancel
			requireError(t, receive(t, inBackground(func() error { return a.RunOnce(ctx) })), context.Canceled)
			return a.count("orders") == 1
		})
		a.requireEmpty()
	})
}
