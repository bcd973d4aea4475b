package inbox_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These are the three deployments of a rotation.
var (
	beforeRotation = route{path: "/", secrets: "a"}
	duringRotation = route{path: "/", secrets: "b a"}
	afterRotation  = route{path: "/", secrets: "b"}
)

func sharingAfterRotation() webhook.Sender {
	sender := afterRotation.sender("stripe")
	sender.ShareKeys = true
	return sender
}

func TestResendFromBeforeARotationNeedsARemedy(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		resend := func(sender webhook.Sender, id string) bool {
			return enter(a, sender, afterRotation.request(t, "stripe", id), id)
		}
		enter(a, beforeRotation.sender("stripe"), beforeRotation.request(t, "stripe", "before"), "before")
		enter(a, duringRotation.sender("stripe"), duringRotation.request(t, "stripe", "during"), "during")

		requireEqual(t, "settled with both secrets", resend(duringRotation.sender("stripe"), "before"), true)
		requireEqual(t, "the newer event is settled", resend(afterRotation.sender("stripe"), "during"), true)
		requireEqual(t, "settled without the previous secret", resend(afterRotation.sender("stripe"), "before"), false)
		a.exec("DELETE FROM idempotency_keys_inbox") // Another test retries that dead letter.
		requireEqual(t, "settled with ShareKeys", resend(sharingAfterRotation(), "before"), true)
		a.requireOrders("before", "during")
	})
}

func TestOnlyShareKeysSettlesAResendThatWasStoredAfterARotation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		deliver(t, webhook.Handler(a.db, beforeRotation.sender("stripe"), storeEvent), beforeRotation.request(t, "stripe", "1"))
		rotated := afterRotation.sender("stripe")
		rotated.OrderingKey = func(webhook.Event) (string, error) { return "customer", nil }
		endpoint := a.Webhook(rotated, storeEvent)
		for _, id := range []string{"1", "2"} {
			deliver(t, endpoint, afterRotation.request(t, "stripe", id))
		}
		a.drain()
		a.requireCounts(0, 1)
		a.requireOrders("1", "2") // The resend holds nothing back.

		retryWith := func(sender webhook.Sender) {
			deployed := a.another(singleAttempt())
			deployed.Webhook(sender, storeEvent)
			deployed.retry(inbox.Filter{Source: "stripe"}, 1)
			deployed.drain()
		}
		retryWith(duringRotation.sender("stripe"))
		a.requireCounts(0, 1)
		retryWith(sharingAfterRotation())
		a.requireEmpty()
		a.requireOrders("1", "2")
	})
}

func TestDeadLetterFromBeforeARotationNeedsARemedy(t *testing.T) {
	t.Parallel()
	remedies := map[string]webhook.Sender{"previous secret": duringRotation.sender("stripe"), "ShareKeys": sharingAfterRotation()}
	testdb.Each(t, func(t *testing.T) {
		for name, remedy := range remedies {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				a := newApp(t, singleAttempt())
				deploy := func(sender webhook.Sender, handle func(*gorm.DB, webhook.Event) error, signer route, id string) *app {
					sender.OrderingKey = func(webhook.Event) (string, error) { return "customer", nil }
					process := a.another(singleAttempt())
					deliver(t, process.Webhook(sender, handle), signer.request(t, "stripe", id))
					return process
				}
				deploy(beforeRotation.sender("stripe"), rejectEvent, beforeRotation, "1").runOnce()
				deploy(duringRotation.sender("stripe"), storeEvent, duringRotation, "2").runOnce()

				rotated := deploy(afterRotation.sender("stripe"), storeEvent, afterRotation, "3")
				rotated.retry(inbox.Filter{Source: "stripe"}, 1)
				rotated.runOnce()
				requireContains(t, a.onlyDeadLetter().LastError, "or the secret was replaced, set Sender.ShareKeys")
				a.requireCounts(2, 1)
				a.requireOrders()

				repaired := deploy(remedy, storeEvent, afterRotation, "4")
				repaired.retry(inbox.Filter{Source: "stripe"}, 1)
				repaired.drain()
				a.requireEmpty()
				a.requireOrders("1", "2", "3", "4")
			})
		}
	})
}
