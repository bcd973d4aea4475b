package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Stripe changes pending_webhooks between deliveries of an event. A change of the amount is a different payload.
const (
	stripeEvent       = `{"id":"evt_1","amount":100,"pending_webhooks":2}`
	stripeResend      = `{"id":"evt_1","amount":100,"pending_webhooks":1}`
	stripeOtherAmount = `{"id":"evt_1","amount":999,"pending_webhooks":2}`
)

// withStripeDeadLetter returns an app with a working handler, after a broken one has made stripeEvent a dead letter.
func withStripeDeadLetter(t *testing.T) (*app, http.Handler) {
	t.Helper()
	broken := newApp(t, setup{})
	deliver(t, broken.Webhook(webhook.Stripe(secret), rejectEvent), stripeRequest(t, stripeEvent))
	broken.runOnce()
	broken.requireCounts(0, 1)
	fixed := broken.another(setup{})
	return fixed, fixed.Webhook(webhook.Stripe(secret), storeEvent)
}

// If the endpoint claimed the key, a dead letter would look processed.
func TestRedeliveryRecoversADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, endpoint := withStripeDeadLetter(t)
		_, err := idempotency.Lookup(t.Context(), a.db, "stripe", "evt_1")
		requireError(t, err, idempotency.ErrKeyNotFound)

		deliver(t, endpoint, stripeRequest(t, stripeEvent))
		a.requireCounts(1, 0)
		a.runOnce()
		a.requireOrders("evt_1")
		a.requireEmpty()

		requireNoError(t, idempotency.Forget(t.Context(), a.db, "stripe", "evt_1"))
		for range 2 {
			deliver(t, endpoint, stripeRequest(t, stripeEvent))
			a.runOnce()
		}
		a.requireOrders("evt_1", "evt_1")
	})
}

func TestRevivedDeadLetterHasAllItsAttempts(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		var attempts list[int]
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			attempts.add(m.Attempt)
			return fmt.Errorf("run %d", len(attempts.all()))
		})
		a.add("a")
		a.runOnce()
		a.runOnce()
		a.add("a")
		a.runOnce()
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		requireList(t, "attempts", &attempts, 1, 2, 3, 1, 2, 3, 1, 2, 3)
		requireContains(t, a.onlyDeadLetter().LastError, "run 9")
	})
}

// The payloads differ, but have the same digest.
func TestSuccessDeletesTheDeadLetterOfADuplicate(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, endpoint := withStripeDeadLetter(t)
		deliver(t, endpoint, stripeRequest(t, stripeResend))
		a.requireCounts(1, 1)
		a.runOnce()
		a.requireOrders("evt_1")
		a.requireEmpty()
	})
}

func orderCommand(body string) inbox.Message {
	return inbox.Message{Source: jobs, ID: "order-7", Body: []byte(body)}
}

// storeAllButRefunds is a handler that stores the message's body.
func storeAllButRefunds(tx *gorm.DB, m inbox.Message) error {
	if string(m.Body) == "refund" {
		return errHandler
	}
	return createOrder(tx, string(m.Body))
}

func TestSuccessKeepsTheDeadLetterOfADifferentPayload(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { keepsDifferentPayload(t, newApp(t, singleAttempt())) })
}

func keepsDifferentPayload(t *testing.T, a *app) {
	t.Helper()
	var handled list[string]
	a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
		handled.add(string(m.Body))
		return storeAllButRefunds(tx, m)
	})
	for _, body := range []string{"refund", "ship"} {
		requireNoError(t, a.Add(a.db, orderCommand(body)))
		a.runOnce()
	}
	a.requireOrders("ship")
	a.requireCounts(0, 1)
	letter := a.onlyDeadLetter()
	requireEqual(t, "body", string(letter.Body), "refund")
	reason, earlier, _ := strings.Cut(letter.LastError, "\n")
	requireContains(t, reason, "different payload")
	requireContains(t, earlier, errHandler.Error())

	a.retry(inbox.Filter{}, 1)
	a.runOnce()
	requireEqual(t, "the error after a retry", a.onlyDeadLetter().LastError, letter.LastError)
	requireList(t, "handled messages", &handled, "refund", "ship")
}

// The key is removed after the success, and before a worker has compared the dead letter with it.
func TestSuccessNeverRunsTheHandlerOfADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		broken := newApp(t, singleAttempt())
		broken.Handle(jobs, storeAllButRefunds)
		requireNoError(t, broken.Add(broken.db, orderCommand("refund")))
		broken.runOnce()

		a := broken.another(setup{})
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			forget := func(context.Context) { broken.db.Exec("DELETE FROM idempotency_keys") }
			return errors.Join(createOrder(tx, string(m.Body)), idempotency.AfterCommit(tx, forget))
		})
		requireNoError(t, a.Add(a.db, orderCommand("ship")))
		a.runOnce()
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
		a.requireOrders("ship")
		requireEqual(t, "body", string(a.onlyDeadLetter().Body), "refund")
	})
}

// With another error, a retry of everything but the cancelled messages would release it.
func TestSuccessLeavesACancelledMessageUnchanged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, hasFailed := range []bool{false, true} {
			a := newApp(t, setup{})
			a.Handle(jobs, storeAllButRefunds)
			requireNoError(t, a.Add(a.db, orderCommand("refund")))
			if hasFailed {
				a.runOnce()
			}
			_, err := a.Cancel(t.Context(), inbox.Filter{ID: "order-7"})
			requireNoError(t, err)
			before := a.onlyDeadLetter()

			requireNoError(t, a.Add(a.db, orderCommand("ship")))
			a.runOnce()
			a.requireOrders("ship")
			after := a.onlyDeadLetter()
			requireEqual(t, "error", after.LastError, before.LastError)
			requireEqual(t, "time of the failure", after.FailedAt, before.FailedAt)
		}
	})
}

func TestSuccessReleasesTheOrderingKeyOfItsDeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const next = `{"id":"evt_2"}`
		sender := webhook.Stripe(secret)
		sender.OrderingKey = func(webhook.Event) (string, error) { return "customer", nil }
		for redelivery, wantDead := range map[string]int64{stripeResend: 0, stripeOtherAmount: 1} {
			broken := newApp(t, setup{})
			endpoint := broken.Webhook(sender, rejectEvent)
			deliver(t, endpoint, stripeRequest(t, stripeEvent))
			deliver(t, endpoint, stripeRequest(t, next))
			broken.runOnce()
			broken.requireCounts(1, 1)

			a := broken.another(setup{})
			deliver(t, a.Webhook(sender, storeEvent), stripeRequest(t, redelivery))
			a.runOnce()
			a.requireOrders("evt_1", "evt_2")
			a.requireCounts(0, wantDead)
		}
	})
}

// On PostgreSQL, a shared statement would otherwise complete the call.
func TestExternalCallKeepsTheDeadLetterOfADifferentPayload(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		var called list[string]
		a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			called.add(string(m.Body))
			if string(m.Body) == "refund" {
				return nil, errHandler
			}
			return nil, nil
		})
		for _, body := range []string{"refund", "ship"} {
			requireNoError(t, a.Add(a.db, orderCommand(body)))
			a.runOnce()
		}
		requireList(t, "calls", &called, "refund", "ship")
		requireContains(t, a.onlyDeadLetter().LastError, "different payload")
	})
}

func TestSuccessKeepsTheDeadLettersOfOtherEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := withStripeDeadLetter(t)
		a.Handle(jobs, storeMessage)
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "evt_1", Body: []byte(stripeEvent)}))
		a.runOnce()
		a.requireOrders("evt_1")
		requireEqual(t, "source", a.onlyDeadLetter().Source, "stripe")
	})
}

func TestDifferentPayloadBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		endpoint := a.Webhook(webhook.Stripe(secret), storeEvent)
		for _, body := range []string{stripeEvent, stripeOtherAmount, stripeResend} {
			deliver(t, endpoint, stripeRequest(t, body))
		}
		a.runOnce()
		a.requireOrders("evt_1")
		a.requireCounts(0, 1)
		letter := a.onlyDeadLetter()
		requireEqual(t, "body", string(letter.Body), stripeOtherAmount)
		requireContains(t, letter.LastError, "different payload")

		deliver(t, endpoint, stripeRequest(t, stripeEvent)) // A replay must not delete the evidence.
		a.runOnce()
		requireEqual(t, "body", string(a.onlyDeadLetter().Body), stripeOtherAmount)
	})
}

func TestRetryDoesNotReprocessAnEventThatHandlerProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := withStripeDeadLetter(t)
		deliver(t, webhook.Handler(a.db, webhook.Stripe(secret), storeEvent), stripeRequest(t, stripeResend))
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		a.requireOrders("evt_1")
		a.requireEmpty()
	})
}

func TestRetrySkipsDeadLettersWhoseKeyMayHaveExpired(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := withStripeDeadLetter(t)
		deliver(t, webhook.Handler(a.db, webhook.Stripe(secret), storeEvent), stripeRequest(t, stripeResend))
		a.expireKeys()
		broken := a.another(singleAttempt())
		broken.Handle(jobs, failAfterWrite)
		broken.add("recent")
		broken.runOnce()

		a.Handle(jobs, storeMessage)
		retried, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
		requireEqual(t, "retried dead letters", retried, 1)
		a.runOnce()
		a.requireOrders("evt_1", "recent")
		a.requireCounts(0, 1)

		a.retry(inbox.Filter{Force: true}, 1)
		a.runOnce()
		a.requireOrders("evt_1", "evt_1", "recent")
		a.requireEmpty()
	})
}

// The dead letter's event is processed by hand, and its key expires earlier than the dead letter has recorded.
func TestLoweredRetentionAppliesToExistingDeadLetters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		before := newApp(t, singleAttempt())
		before.Handle(jobs, failAfterWrite)
		before.add("a")
		before.runOnce()

		lowered := singleAttempt()
		lowered.plugin.Retention = 24 * time.Hour
		a := before.another(lowered)
		a.Handle(jobs, storeMessage)
		a.setPast("failed_at", 48*time.Hour)
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		a.requireOrders()
		_, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)

		a.retry(inbox.Filter{Force: true}, 1)
		a.runOnce()
		a.requireOrders("a")
	})
}

func TestRedeliveryRevivesADeadLetterOfAnyAge(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		broken := newApp(t, singleAttempt())
		broken.Handle(jobs, failAfterWrite)
		broken.add("a")
		broken.runOnce()

		a := broken.another(setup{})
		a.Handle(jobs, storeMessage)
		a.setPast("failed_at", 1000*24*time.Hour)
		a.expireKeys()
		a.add("a")
		a.runOnce()
		a.requireOrders("a")
	})
}

// The workers are stopped when the retry is forced, and start only after another retention.
func TestForcedRetryExpires(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		a.expireKeys()
		a.runOnce()
		a.retry(inbox.Filter{Force: true}, 1)
		a.setPast("received_at", 1000*24*time.Hour)
		a.setPast("run_at", 1000*24*time.Hour)
		a.runOnce()
		a.requireOrders()
		_, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
	})
}

// A duplicate waits while the workers are stopped, and meanwhile the key of its event expires.
func TestMessageThatOutlivesItsKeyIsNotReprocessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		a.runOnce()
		a.add("a")
		a.expireKeys()
		a.runOnce()
		a.requireOrders("a")
		a.requireCounts(0, 1)
		_, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
	})
}

func TestMismatchExpiresWithTheKeyThatRejectedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		a.runOnce()
		a.exec("UPDATE idempotency_keys SET claimed_at = '2020-01-01 00:00:00.000000', completed_at = '2020-01-01 00:00:00.000000'")
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "a", Body: []byte("different")}))
		a.runOnce()

		retried, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
		requireEqual(t, "retried dead letters", retried, 0)
	})
}

func TestMismatchExpiresWithAKeyOfAShorterRetention(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("short", "current")
		a.runOnce()
		a.exec("UPDATE idempotency_keys SET expires_at = '2020-01-01 00:00:00.000000' WHERE event_id = 'short'")
		for _, id := range []string{"short", "current"} {
			requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: id, Body: []byte("different")}))
		}
		a.runOnce()

		_, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
		requireEqual(t, "the skipped dead letter", a.onlyDeadLetter().ID, "short")
	})
}

func TestFiltersSelectDeadLetters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		worker := newApp(t, singleAttempt())
		for _, source := range []string{"x", "y"} {
			worker.Handle(source, failAfterWrite)
			for _, id := range []string{"1", "2", "3"} {
				requireNoError(t, worker.Add(worker.db, inbox.Message{Source: source, ID: id}))
			}
		}
		worker.runOnce()
		requireNoError(t, worker.Add(worker.db, inbox.Message{Source: "x", ID: "pending"}))

		operator := worker.another(setup{}) // It has no handlers.
		for filter, want := range map[inbox.Filter]int{
			{}:                           6,
			{Source: "x"}:                3,
			{ID: "1"}:                    2,
			{Source: "y", ID: "2"}:       1,
			{Source: "X"}:                0,
			{Source: "%"}:                0,
			{Source: "x", ID: "pending"}: 0,
		} {
			requireEqual(t, fmt.Sprintf("dead letters for %+v", filter), len(operator.deadLetters(filter)), want)
		}
		limited, err := operator.DeadLetters(t.Context(), inbox.Filter{}, 4)
		requireNoError(t, err)
		requireEqual(t, "dead letters with a limit", len(limited), 4)
		requireEqual(t, "age of the receipt", time.Since(limited[0].ReceivedAt).Round(time.Hour), 0)

		discard := func(filter inbox.Filter, want int64) {
			t.Helper()
			discarded, err := operator.Discard(t.Context(), filter)
			requireNoError(t, err)
			requireEqual(t, "discarded dead letters", discarded, want)
		}
		operator.retry(inbox.Filter{Source: "x", ID: "1"}, 1)
		operator.retry(inbox.Filter{Source: "x", ID: "1"}, 0)
		discard(inbox.Filter{ID: "2"}, 2)
		discard(inbox.Filter{Source: "x"}, 1)
		operator.requireCounts(2, 2)
		discard(inbox.Filter{}, 2)
		operator.requireCounts(2, 0)
	})
}

func TestStatsCountEveryPendingMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		requireEqual(t, "empty inbox", a.stats(), inbox.Stats{})
		running := newGate(t)
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			switch m.ID {
			case "dead":
				return idempotency.Permanent(errHandler)
			case "running":
				running.pass()
			}
			return errHandler
		})
		a.add("dead", "delayed")
		a.runOnce()
		a.setPast("received_at", 2*day)
		a.exec("UPDATE idempotency_keys_inbox SET received_at = '2020-01-01 00:00:00.000000' WHERE event_id = 'dead'")
		a.add("running", "due")
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "unknown", ID: "unhandled"}))
		result := inBackground(func() error { return a.RunOnce(t.Context()) })
		receive(t, running.arrived)

		stats := a.stats()
		stats.Oldest = stats.Oldest.Round(time.Hour)
		requireEqual(t, "stats", stats, inbox.Stats{Pending: 4, Dead: 1, Unhandled: 1, Oldest: 2 * day})
		running.open()
		requireNoError(t, receive(t, result))
	})
}
