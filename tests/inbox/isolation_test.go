package inbox_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// callThenStore returns a function for HandleExternal that runs call, and records an order.
func callThenStore(call func()) func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
	return func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		call()
		return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
	}
}

// addTo adds count messages to a source. Their IDs are the source and a number.
func (a *app) addTo(source string, count int) {
	a.t.Helper()
	for i := range count {
		requireNoError(a.t, a.Add(a.db, inbox.Message{Source: source, ID: fmt.Sprint(source, " ", i)}))
	}
}

func (a *app) waitForOrders(count int64) {
	a.t.Helper()
	eventually(a.t, fmt.Sprint("there are ", count, " orders"), func() bool { return a.count("orders") == count })
}

func (a *app) limitPool(connections int) {
	a.t.Helper()
	pool, err := a.db.DB()
	requireNoError(a.t, err)
	pool.SetMaxOpenConns(connections)
}

func TestHangingServicesDoNotStopOtherHandlers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for workers, calls := range map[int]int{0: 16, 3: 2} {
			a := newApp(t, setup{inbox: inbox.Config{Workers: workers, Timeout: time.Hour}})
			a.limitPool(1) // A call holds no connection.
			hanging := newGate(t)
			for i := range 20 {
				a.HandleExternal(fmt.Sprint("service ", i), callThenStore(hanging.pass))
				a.addTo(fmt.Sprint("service ", i), 1)
			}
			a.Handle(jobs, storeMessage)
			endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
			a.start()
			for range calls {
				receive(t, hanging.arrived)
			}

			a.addBacklog(5)
			deliver(t, endpoint, gitHubRequest(t, "payment", "{}"))
			a.waitForOrders(6)
			requireEqual(t, "calls beyond the limit", len(hanging.arrived), 0)
			hanging.open()
			a.waitForOrders(26)
		}
	})
}

func TestHangingServiceDoesNotStopAnotherService(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: time.Hour}})
		hanging := newGate(t)
		a.HandleExternal("mail", callThenStore(hanging.pass))
		a.HandleExternal(jobs, callThenStore(func() {}))
		a.addTo("mail", 20)
		a.start()
		receive(t, hanging.arrived)
		a.addBacklog(5)
		a.waitForOrders(5)
	})
}

func TestSlowHandlerDoesNotStopAnotherSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: time.Hour}})
		slow := newGate(t)
		a.Handle("reports", func(*gorm.DB, inbox.Message) error {
			slow.pass()
			return nil
		})
		a.Handle(jobs, storeMessage)
		a.addTo("reports", 6)
		a.start()
		receive(t, slow.arrived)
		a.addBacklog(5)
		a.waitForOrders(5)
	}, testdb.Server)
}

func TestSlowFunctionAfterTheCommitDoesNotStopAnotherSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: time.Hour}})
		slow := newGate(t)
		a.HandleExternal("mail", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			return func(tx *gorm.DB) error { return idempotency.AfterCommit(tx, func(context.Context) { slow.pass() }) }, nil
		})
		a.Handle(jobs, storeMessage)
		a.addTo("mail", 1)
		a.start()
		receive(t, slow.arrived)
		a.add("a")
		a.waitForOrders(1)
	})
}

func TestSecondInboxHasItsOwnLimits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 1}})
		a.Handle(jobs, storeMessage)
		second, err := inbox.New(a.db, inbox.Config{Workers: 6, Timeout: time.Hour})
		requireNoError(t, err)
		hanging := newGate(t)
		second.HandleExternal("mail", callThenStore(hanging.pass))
		a.addTo("mail", 6)
		a.start()
		(&app{Inbox: second, t: t}).start()
		for range 6 {
			receive(t, hanging.arrived)
		}
		a.add("a")
		a.waitForOrders(1)
	})
}

// If the result could not be recorded, the call would be repeated.
func TestExternalResultWaitsForAHandlerThatOutlastsTheBusyTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		impatient := immediateRetries()
		impatient.plugin.Wait = time.Millisecond
		impatient.dialector = func(dsn string) gorm.Dialector {
			return testdb.Of(t).Dialector(strings.Replace(dsn, "20000", "10", 1))
		}
		observer := newApp(t, setup{})
		a := observer.another(impatient)
		service := newGate(t)
		var calls atomic.Int64
		a.HandleExternal("mail", callThenStore(func() {
			calls.Add(1)
			service.pass()
		}))
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			service.open()
			time.Sleep(300 * time.Millisecond) // This is the handler's work.
			return storeMessage(tx, m)
		})
		a.addTo("mail", 1)
		a.start()
		receive(t, service.arrived)
		a.add("a")
		observer.waitForOrders(2)
		requireEqual(t, "external calls", calls.Load(), 1)
	}, testdb.SQLite)
}

func TestCallThatWaitsForItsKeyDoesNotStopOtherHandlers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{plugin: idempotency.Config{Wait: 2 * patience}, inbox: inbox.Config{Workers: 4, Timeout: time.Hour}})
		hanging := newGate(t)
		a.HandleExternal("mail", callThenStore(hanging.pass))
		a.Handle(jobs, storeMessage)
		for _, body := range []string{"first", "second"} {
			requireNoError(t, a.Add(a.db, inbox.Message{Source: "mail", ID: "same", Body: []byte(body)}))
		}
		a.start()
		eventually(t, "both are reserved", func() bool {
			return a.count("(SELECT 1 FROM idempotency_keys_inbox WHERE running) AS reserved") == 2
		})
		a.add("a")
		a.waitForOrders(1)
	})
}
