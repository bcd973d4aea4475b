package inbox_test

import (
	"context"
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

const frequently = 10 * time.Millisecond

func TestRunPollsForMessagesOfOtherProcesses(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{PollInterval: frequently}})
		a.Handle(jobs, storeMessage)
		stop := a.start()
		producer := a.another(setup{})
		for _, id := range []string{"a", "b"} {
			producer.add(id)
			a.waitUntilNonePending()
		}
		requireNoError(t, stop())
		a.requireOrders("a", "b")
	})
}

func TestAddWakesRun(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{PollInterval: time.Hour}})
		a.Handle(jobs, storeMessage)
		endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
		a.start()
		for _, add := range []func(){
			func() { a.add("first") },
			func() { a.add("second") },
			func() { deliver(t, endpoint, gitHubRequest(t, "webhook", "{}")) },
			func() {
				requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error { return a.Add(tx, job("transaction")) }))
			},
			func() {
				_, err := idempotency.Do(a.db, "shop", "1", nil, func(tx *gorm.DB) error { return a.Add(tx, job("handler")) })
				requireNoError(t, err)
			},
		} {
			add()
			a.waitUntilNonePending()
		}
		a.requireOrders("first", "second", "webhook", "transaction", "handler")
	})
}

func TestRunWorksThroughABacklogWithoutWaitingForAPoll(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		producer := newApp(t, setup{})
		ids := producer.addBacklog(30)
		a := producer.another(setup{inbox: inbox.Config{Workers: 2, PollInterval: time.Hour}})
		a.Handle(jobs, storeMessage)
		a.start()
		a.waitUntilNonePending()
		a.requireOrders(ids...)
	})
}

func TestRunUsesAllWorkersAndNoMore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const workers = 3
		a := newApp(t, setup{inbox: inbox.Config{Workers: workers, PollInterval: frequently}})
		running := newGate(t)
		a.HandleExternal(jobs, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			running.pass()
			return nil, nil
		})
		a.addBacklog(10)
		a.start()
		for range workers {
			receive(t, running.arrived)
		}

		// The other messages are not reserved, so another process can take them.
		other := a.another(setup{})
		other.Handle(jobs, storeMessage)
		other.runOnce()
		requireEqual(t, "orders of the other process", a.count("orders"), 10-workers)
		running.open()
		a.waitUntilNonePending()
	})
}

func TestSlowMessageDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 2, Timeout: time.Hour, PollInterval: frequently}})
		slow := newGate(t)
		a.HandleExternal("slow", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			slow.pass()
			return nil, nil
		})
		a.Handle(jobs, storeMessage)
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "slow", ID: "a"}))
		a.start()
		receive(t, slow.arrived)
		ids := a.addBacklog(10)
		eventually(t, "only the slow message is pending", func() bool { return a.stats().Pending == 1 })
		a.requireOrders(ids...)
	})
}

func TestCompetingWorkersRunEachMessageOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		eager := setup{inbox: inbox.Config{Workers: 2, PollInterval: frequently}}
		first := newApp(t, eager)
		ids := first.addBacklog(30)
		var calls atomic.Int64
		for _, a := range []*app{first, first.another(eager), first.another(eager)} {
			// The key does not keep external calls of different processes apart. Only the reservation does.
			a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
				calls.Add(1)
				return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
			})
			a.start()
		}
		first.waitUntilNonePending()
		first.requireOrders(ids...)
		requireEqual(t, "external calls", calls.Load(), int64(len(ids)))
	})
}

func TestRunReportsAMissingTableOnceAndRecovers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{inbox: inbox.Config{PollInterval: time.Millisecond}})
		a.Handle(jobs, storeMessage)
		a.start()
		eventually(t, "the error is logged", func() bool { return strings.Contains(a.log.String(), "--inbox") })

		other := a.another(setup{})
		other.migrate()
		other.add("a")
		other.waitUntilNonePending()
		other.requireOrders("a")
		requireEqual(t, "logged errors", strings.Count(a.log.String(), "migrate up --inbox"), 1)
	})
}

func TestSingleWorkerRunsTheOldestMessageFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 1, PollInterval: time.Hour}})
		var ran list[string]
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			ran.add(m.ID)
			return nil
		})
		a.HandleExternal("idle", callThenStore(func() {}))
		ids := a.addBacklog(40) // This takes more than one poll.
		a.start()
		a.waitUntilNonePending()
		requireList(t, "messages", &ran, ids...)
	})
}

func TestRunOnceRunsTheOldestMessageOfAllSourcesFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		add := func(db *gorm.DB, ids ...string) {
			for _, id := range ids {
				time.Sleep(2 * time.Millisecond) // SQLite's clock counts milliseconds.
				requireNoError(t, a.Add(db, inbox.Message{Source: id[:1], ID: id}))
			}
		}
		var ran list[string]
		for _, source := range []string{"a", "b", "c"} {
			a.Handle(source, func(tx *gorm.DB, m inbox.Message) error {
				ran.add(m.ID)
				if m.ID == "b1" {
					add(tx, "c5", "b6")
				}
				return nil
			})
		}
		add(a.db, "b1", "b2", "a3", "b4")
		a.runOnce()
		requireList(t, "messages", &ran, "b1", "b2", "a3", "b4", "c5", "b6")
	})
}

func TestRetriesWakeRun(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Backoff: constantBackoff(0), PollInterval: time.Hour}})
		var attempts atomic.Int64
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			if attempts.Add(1) <= 3 {
				return errHandler
			}
			return storeMessage(tx, m)
		})
		a.add("a")
		a.start()
		a.waitUntilNonePending()
		a.retry(inbox.Filter{}, 1)
		a.waitForOrders(1)
	})
}

func TestRunOncePassesAMessageThatIsLockedAfterItsPoll(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		polled := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			if m.ID == "2" {
				polled.pass()
			}
			return storeMessage(tx, m)
		})
		a.add("1", "2", "3", "4")
		result := inBackground(func() error { return a.RunOnce(t.Context()) })
		receive(t, polled.arrived)
		tx := a.db.Begin()
		defer tx.Rollback()
		requireNoError(t, a.Add(tx, job("3")))
		polled.open()
		requireNoError(t, receive(t, result))
		a.requireOrders("1", "2", "4")
	}, testdb.MySQL)
}
