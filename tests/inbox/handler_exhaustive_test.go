//go:build exhaustive

package inbox_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestHandlerThatIgnoresItsContextIsAbandoned(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 1, MaxAttempts: 1000, Timeout: shortTimeout}})
		stuck := newGate(t)
		lateWrite := make(chan error, 1)
		var hasBlocked atomic.Bool
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			err := storeMessage(tx, m)
			if m.ID == "stuck" && !hasBlocked.Swap(true) {
				stuck.pass()
				lateWrite <- createOrder(a.db, "late")
			}
			return err
		})
		a.add("stuck", "next")
		eventually(t, "the next message is processed", func() bool {
			a.makeDue()
			a.runOnce()
			return hasBlocked.Load() && a.count("orders") > 0
		})

		stuck.open()
		if receive(t, lateWrite) == nil {
			t.Error("the abandoned handler could still write")
		}
		a.drain()
		a.requireOrders("stuck", "next")
		a.requireEmpty()
	}, testdb.GoroutineFallback)
}

// The key expires, and is swept, after the worker has read the duplicate and before its claim.
func TestKeyThatExpiresDuringAnAttemptIsNotReprocessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const remaining = time.Second
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		a.runOnce()
		a.add("a")

		expire := func(ctx context.Context, _ idempotency.Call) (context.Context, func(error)) {
			time.Sleep(remaining + remaining/2) // A longer delay only makes the key older.
			a.exec("DELETE FROM idempotency_keys")
			return ctx, nil
		}
		worker := a.another(setup{plugin: idempotency.Config{Trace: expire}})
		worker.Handle(jobs, storeMessage)
		a.setPast("safe_until", -remaining)
		worker.runOnce()
		a.requireOrders("a")
		a.requireCounts(0, 1)
	})
}
