package inbox_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestShareKeysMakesEndpointsEqual(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		old := route{path: "/old", secrets: "a"}
		replacement := route{path: "/new", secrets: "b"}
		sharing := replacement.sender("stripe")
		sharing.ShareKeys = true

		enter(a, old.sender("stripe"), old.request(t, "stripe", "1"), "1")
		requireEqual(t, "settled after the old endpoint", enter(a, sharing, replacement.request(t, "stripe", "1"), "1"), true)
		enter(a, sharing, replacement.request(t, "stripe", "2"), "2")
		requireEqual(t, "settled after the new endpoint", enter(a, old.sender("stripe"), old.request(t, "stripe", "2"), "2"), true)
		a.requireOrders("1", "2")
	})
}

func TestShareKeysSettlesAMessageThatWasStoredBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		old := route{path: "/", secrets: "a"}
		replacement := route{path: "/", secrets: "b"}
		deliver(t, webhook.Handler(a.db, old.sender("stripe"), storeEvent), old.request(t, "stripe", "1"))
		sender := replacement.sender("stripe")
		deliver(t, a.Webhook(sender, storeEvent), replacement.request(t, "stripe", "1"))
		a.runOnce()
		a.requireCounts(1, 0)

		sender.ShareKeys = true
		deployed := a.another(setup{})
		deployed.Webhook(sender, storeEvent)
		deployed.drain()
		a.requireEmpty()
		a.requireOrders("1")
	})
}

func TestProcessRejectsAnEndpointOfItsCaller(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		event := webhook.Event{Body: []byte(stripeEvent), Endpoint: "billing"}
		_, err := webhook.Process(a.db, webhook.Stripe(secret), event, func(tx *gorm.DB) error { return createOrder(tx, "1") })
		requireError(t, err, idempotency.ErrInvalidKey)
		a.requireOrders()
	})
}
