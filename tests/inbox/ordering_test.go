package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func orderedJob(key, id string) inbox.Message {
	message := job(id)
	message.OrderingKey = key
	return message
}

// addOrdered adds a job for each ID, in one transaction.
func (a *app) addOrdered(key string, ids ...string) {
	a.t.Helper()
	requireNoError(a.t, a.db.Transaction(func(tx *gorm.DB) (err error) {
		for _, id := range ids {
			err = errors.Join(err, a.Add(tx, orderedJob(key, id)))
		}
		return err
	}))
}

// script is a handler of jobs that records its successful runs, and fails for some IDs.
type script struct {
	done    list[string]
	failing sync.Map
}

func (a *app) handleWithScript(failing map[string]error) *script {
	s := &script{}
	for id, err := range failing {
		s.failing.Store(id, err)
	}
	a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
		if err, fails := s.failing.Load(m.ID); fails {
			return err.(error)
		}
		s.done.add(m.ID)
		return storeMessage(tx, m)
	})
	return s
}

var errRejected = idempotency.Permanent(errHandler)

// withoutFallback keeps polls and the delay of a held message from hiding a lost wakeup.
func withoutFallback() setup {
	return setup{inbox: inbox.Config{PollInterval: time.Hour, Timeout: time.Hour, Backoff: constantBackoff(0), Workers: 4}}
}

// The IDs descend, so that neither their order nor that of the poll passes for the order of Add.
func TestMessagesOfAKeyRunInOrder(t *testing.T) {
	t.Parallel()
	const keys, perKey = 4, 8
	testdb.Each(t, func(t *testing.T) {
		first := newApp(t, withoutFallback())
		var started [keys]list[string]
		var running [keys]sync.Mutex
		call := func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			key := m.OrderingKey[0] - '0'
			if !running[key].TryLock() {
				t.Errorf("%s overlaps with another message of its key", m.ID)
				return nil, nil
			}
			defer running[key].Unlock()
			if m.Attempt == 1 && strings.HasSuffix(m.ID, "5") {
				return nil, errHandler
			}
			started[key].add(m.ID)
			return nil, nil
		}
		var want [keys][]string
		for key := range keys {
			for n := perKey; n > 0; n-- {
				want[key] = append(want[key], fmt.Sprint(key, "-", n))
			}
			first.addOrdered(fmt.Sprint(key), want[key][:perKey/2]...)
			for _, id := range want[key][perKey/2:] {
				requireNoError(t, first.Add(first.db, orderedJob(fmt.Sprint(key), id)))
			}
		}
		for _, a := range []*app{first, first.another(withoutFallback())} {
			a.HandleExternal(jobs, call)
			a.start()
		}
		first.waitUntilNonePending()
		for key := range keys {
			requireList(t, "the calls", &started[key], want[key]...)
		}
	})
}

func TestFailingMessageHoldsBackOnlyItsKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errHandler})
		a.Handle("other", storeMessage)
		a.addOrdered("é key", "z", "y", "x")
		a.addOrdered("é KEY", "other case")
		a.addOrdered("é key ", "trailing space")
		a.add("no key")
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "other", ID: "other source", OrderingKey: "é key"}))

		a.runOnce()
		a.requireOrders("other case", "trailing space", "no key", "other source")
		for range 5 { // The held messages are visited more often than they have attempts.
			a.makeDue()
			a.runOnce()
		}
		a.requireCounts(2, 1)
		letter := a.onlyDeadLetter()
		requireEqual(t, "the ordering key", letter.OrderingKey, "é key")
		requireEqual(t, "held messages", letter.HoldsBack, 2)
		a.requireLogged("it holds back the later messages of its ordering key", 1)

		s.failing.Clear()
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		requireEqual(t, "the last messages", strings.Join(s.done.all()[3:], " "), "z y x")
		a.requireEmpty()
	})
}

func TestDiscardResumesTheKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, withoutFallback())
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "z", "y", "x")
		a.runOnce()
		a.start()
		_, err := a.Discard(t.Context(), inbox.Filter{})
		requireNoError(t, err)
		a.waitUntilNonePending()
		requireList(t, "the messages", &s.done, "y", "x")
	})
}

func TestCancelRetryAndRedeliveryKeepTheOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "z", "y", "x", "w")
		a.runOnce()
		cancelled, err := a.Cancel(t.Context(), inbox.Filter{Source: jobs})
		requireNoError(t, err)
		requireEqual(t, "cancelled messages", cancelled, 3)
		s.failing.Clear()

		a.retry(inbox.Filter{ID: "w"}, 1)
		a.addOrdered("key", "x")
		requireNoError(t, a.Add(a.db, orderedJob("key", "z")))
		a.runOnce()
		requireList(t, "the messages before the cancelled one", &s.done, "z")
		a.retry(inbox.Filter{Cancelled: true}, 1)
		a.runOnce()
		requireList(t, "the messages", &s.done, "z", "y", "x", "w")
	})
}

func TestRevivedDeadLetterGetsItsNewKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected, "joined": errRejected, "alone": errRejected})
		a.add("joined", "alone")
		a.addOrdered("key", "z")
		a.runOnce()
		s.failing.Clear()
		a.addOrdered("key", "joined")
		requireNoError(t, a.Add(a.db, orderedJob("key", "alone")))
		a.runOnce()
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		requireList(t, "the messages", &s.done, "z", "joined", "alone")
	})
}

// The earlier message commits while the later one is running.
func TestMessageThatCommitsLateWaitsForTheRunningOne(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, withoutFallback())
		running := newGate(t)
		var attempts list[string]
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			attempts.add(fmt.Sprint(m.ID, " ", m.Attempt))
			if m.ID == "later" {
				running.pass()
			}
			return nil
		})
		slow := a.db.Begin()
		defer slow.Rollback()
		requireNoError(t, a.Add(slow, orderedJob("key", "earlier")))
		a.addOrdered("key", "later")
		stop := a.start()
		receive(t, running.arrived)
		requireNoError(t, slow.Commit().Error)

		eventually(t, "the earlier message has yielded", func() bool {
			return a.count("idempotency_keys_inbox WHERE held_until IS NOT NULL") > 0 || len(attempts.all()) > 1
		})
		requireList(t, "the attempts", &attempts, "later 1")
		running.open()
		requireNoError(t, stop()) // Otherwise drain could end the reservation of a running attempt, and start another.
		a.drain()
		requireList(t, "the attempts", &attempts, "later 1", "earlier 1")
	}, testdb.RowLocks)
}

func TestOrderDoesNotDependOnASnapshotOrOnTheClock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(nil)
		old := a.db.Begin(&sql.TxOptions{Isolation: sql.LevelRepeatableRead})
		defer old.Rollback()
		requireNoError(t, old.Raw("SELECT count(*) FROM idempotency_keys_inbox").Scan(new(int)).Error)
		a.addOrdered("key", "z", "y")
		requireNoError(t, a.Add(old, orderedJob("key", "x")))
		requireNoError(t, old.Commit().Error)

		a.exec("UPDATE idempotency_keys_inbox SET ordering_position = ordering_position + ?", time.Hour.Microseconds())
		a.addOrdered("key", "w")
		a.runOnce()
		requireList(t, "the messages", &s.done, "z", "y", "x", "w")
	}, testdb.RowLocks)
}

// Deleting the row stands for a worker that was killed after its commit.
func TestKeyContinuesWithoutAResume(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: 2 * time.Second, PollInterval: 10 * time.Millisecond}})
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "z", "y", "x")
		a.runOnce()
		a.exec("DELETE FROM idempotency_keys_inbox WHERE event_id = 'z'")
		a.start()
		a.waitUntilNonePending()
		requireList(t, "the messages", &s.done, "y", "x")
	})
}

// The first delivery is a dead letter, or is waiting for its retry.
func TestDifferentPayloadRecoversTheMessageThatHoldsAKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, failure := range []error{errRejected, errHandler} {
			a := newApp(t, setup{})
			s := a.handleWithScript(map[string]error{"z": failure})
			a.addOrdered("key", "z", "y")
			a.runOnce()
			s.failing.Clear()
			redelivery := orderedJob("key", "z")
			redelivery.Body = []byte("corrected")
			requireNoError(t, a.Add(a.db, redelivery))
			a.runOnce()
			requireList(t, "the messages", &s.done, "z", "y")
			requireEqual(t, "pending messages", a.stats().Pending, 0)
		}
	})
}

func TestResumedMessageKeepsItsPlaceInABacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errHandler})
		a.addOrdered("key", "z", "y")
		a.runOnce()
		s.failing.Clear()
		a.addBacklog(150) // It takes three polls.
		a.exec("UPDATE idempotency_keys_inbox SET run_at = received_at WHERE event_id = 'z'")
		a.runOnce()
		if done := s.done.all(); done[len(done)-1] == "y" {
			t.Errorf("the held message ran after the whole backlog: %q", done)
		}
	})
}

func TestForcedRetrySurvivesAHold(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "z", "y")
		a.runOnce()
		_, err := a.Cancel(t.Context(), inbox.Filter{ID: "y"})
		requireNoError(t, err)
		a.exec("UPDATE idempotency_keys_inbox SET last_error = 'it has failed'")
		a.setPast("failed_at", 100*day)
		a.expireKeys()
		s.failing.Clear()
		for _, id := range []string{"y", "z"} {
			a.retry(inbox.Filter{ID: id, Force: true}, 1)
			a.runOnce()
		}
		requireList(t, "the messages", &s.done, "z", "y")
	})
}

func TestDigestMismatchHoldsNothingBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(nil)
		a.addOrdered("key", "z")
		a.runOnce()
		mismatch := orderedJob("key", "z")
		mismatch.Body = []byte("different")
		requireNoError(t, a.Add(a.db, mismatch))
		a.addOrdered("key", "y", "x")
		a.runOnce()
		requireList(t, "the messages", &s.done, "z", "y", "x")
		requireEqual(t, "held messages", a.onlyDeadLetter().HoldsBack, 0)
		a.requireLogged("holds back", 0)

		s.failing.Store("w", errHandler)
		a.addOrdered("key", "w")
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		a.requireCounts(1, 1) // The mismatch does not wait for later messages either.
	})
}

func TestForcedRetryCoversItsWholeKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected, "other": errRejected})
		a.addOrdered("key", "z", "y", "x")
		a.addOrdered("other key", "other", "not forced")
		a.runOnce()
		a.expireKeys()
		a.makeDue()
		a.runOnce()
		s.failing.Clear()

		a.retry(inbox.Filter{ID: "z", Force: true}, 1)
		_, err := a.Discard(t.Context(), inbox.Filter{ID: "other"})
		requireNoError(t, err)
		a.runOnce()
		requireList(t, "the messages", &s.done, "z", "y", "x")
		requireContains(t, a.onlyDeadLetter().LastError, "longer than the retention")
	})
}

// The duplicate is held for longer than its event's key exists.
func TestHeldDuplicateIsNotReprocessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "processed", "z")
		a.runOnce()
		a.addOrdered("key", "processed", "y")
		a.runOnce()
		a.requireCounts(2, 1)

		a.setPast("received_at", day)
		a.setPast("safe_until", -time.Hour)
		a.makeDue()
		a.runOnce()
		a.requireCounts(1, 1)
		requireEqual(t, "messages that are safe for longer", a.count("idempotency_keys_inbox WHERE safe_until > run_at"), 1)

		a.exec("DELETE FROM idempotency_keys")
		s.failing.Clear()
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		requireList(t, "the messages", &s.done, "processed", "z", "y")
	})
}

func TestInvalidOrderingKeyStoresNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for key, reason := range map[string]string{
			strings.Repeat("k", 256): "is too long",
			"secret\n":               "contains a control character",
			"secret\xff":             "is not valid UTF-8",
		} {
			err := a.Add(a.db, orderedJob(key, "a"))
			requireError(t, err, idempotency.ErrInvalidKey)
			requireContains(t, err.Error(), "ordering key "+reason)
			requireEqual(t, "whether the error quotes the key", strings.Contains(err.Error(), "secret"), false)
		}
		a.requireEmpty()

		longest := `界'\?$1` + strings.Repeat("k", 247)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error { return createOrder(tx, m.OrderingKey) })
		a.addOrdered(longest, "a", "b")
		a.runOnce()
		a.requireOrders(longest, longest)
	})
}

func TestInboxRejectsATableWithoutOrderingColumns(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppOn(t, testdb.Of(t).FirstInboxDSN(t), setup{inbox: inbox.Config{MaxAttempts: 1}})
		a.limitPool(1) // The connection keeps its prepared statements across the migration.
		const insert = `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, run_at, running, attempts, pauses, received_at, last_error, header, body)
			VALUES ('stored', ?, ?, '2026-01-01 00:00:00.000000', false, 0, 0, ?, '', '', '')`
		requireNoError(t, a.db.Exec(insert, jobs, make([]byte, 32), time.Now().UTC().Format(time.DateTime+".000000")).Error)
		s := a.handleWithScript(nil)
		pool, err := a.db.DB()
		requireNoError(t, err)

		errs := []error{migrations.Validate(t.Context(), pool, migrations.WithInbox()), a.RunOnce(t.Context())}
		for _, key := range []string{"", "key"} {
			add := func(db *gorm.DB) error { return a.Add(db, orderedJob(key, "rejected")) }
			errs = append(errs, add(a.db), a.db.Transaction(add))
		}
		_, listErr := a.DeadLetters(t.Context(), inbox.Filter{}, 1)
		_, cancelErr := a.Cancel(t.Context(), inbox.Filter{Source: jobs})
		for _, err := range append(errs, listErr, cancelErr) {
			requireError(t, err, idempotency.ErrSchema)
			requireContains(t, err.Error(), "migrate up --inbox")
		}
		for _, keyOf := range []func(webhook.Event) (string, error){nil, stripeByCustomer().OrderingKey} {
			a.failDelivery(customerEvent, keyOf).requireLogged("migrate up --inbox", 1)
		}
		a.requireCounts(1, 0)

		a.another(setup{}).migrate()
		a.addOrdered("key", "added")
		a.runOnce()
		requireList(t, "the messages", &s.done, "stored", "added")
		a.requireEmpty()
	})
}

func stripeByCustomer() webhook.Sender {
	sender := webhook.Stripe(secret)
	sender.OrderingKey = func(event webhook.Event) (string, error) {
		var sent struct{ Customer string }
		if err := event.Decode(&sent); err != nil {
			return "", idempotency.Permanent(err)
		}
		return sent.Customer, nil
	}
	return sender
}

func TestWebhooksRunInTheOrderOfArrival(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var done list[string]
		endpoint := a.Webhook(stripeByCustomer(), func(tx *gorm.DB, event webhook.Event) error {
			if m, _ := inbox.FromContext(tx.Statement.Context); event.ID == "z" && m.Attempt == 1 {
				return errHandler
			}
			done.add(event.ID)
			return nil
		})
		for _, body := range []string{`{"id":"z","customer":"c"}`, `{"id":"y","customer":"c"}`, `{"id":"no customer"}`} {
			deliver(t, endpoint, stripeRequest(t, body))
		}
		a.runOnce()
		a.drain()
		requireList(t, "the events", &done, "no customer", "z", "y")
		a.requireLogged("ignores Sender.OrderingKey", 0)
	})
}

func TestOtherEndpointsWarnOfAnOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		webhook.Handler(a.db, stripeByCustomer(), storeEvent)
		webhook.EventID(a.db, stripeByCustomer())
		webhook.Accept(a.db, stripeByCustomer(), func(context.Context, webhook.Event) error { return nil })
		a.requireLogged("ignores Sender.OrderingKey", 3)
	})
}
