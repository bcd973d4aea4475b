package inbox_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const customerEvent = `{"id":"e","customer":"c"}`

// failDelivery sends an event to another process, whose Sender.OrderingKey is keyOf, and returns that process.
func (a *app) failDelivery(body string, keyOf func(webhook.Event) (string, error)) *app {
	a.t.Helper()
	broken := a.another(setup{})
	sender := webhook.Stripe(secret)
	sender.OrderingKey = keyOf
	requireStatus(a.t, serve(broken.Webhook(sender, storeEvent), stripeRequest(a.t, body)), http.StatusInternalServerError)
	return broken
}

func failingKey(webhook.Event) (string, error) { return "", errRejected }

// storeOrderingKey records an event with the ordering key of its message.
func storeOrderingKey(tx *gorm.DB, event webhook.Event) error {
	m, _ := inbox.FromContext(tx.Statement.Context)
	return createOrder(tx, event.ID+":"+m.OrderingKey)
}

func TestEndpointFailsWithoutAUsableOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for cause, keyOf := range map[string]func(webhook.Event) (string, error){
			"Sender.OrderingKey failed":                 failingKey,
			"Sender.OrderingKey panicked: bug":          func(webhook.Event) (string, error) { panic("bug") },
			"ordering key contains a control character": func(webhook.Event) (string, error) { return "c\n", nil },
		} {
			a.failDelivery(customerEvent, keyOf).requireLogged(cause, 1)
			a.failDelivery(customerEvent, keyOf)
			a.requireCounts(0, 1)
			letter := a.onlyDeadLetter()
			requireContains(t, letter.LastError, cause)
			requireEqual(t, "the body", string(letter.Body), customerEvent)
			a.exec("DELETE FROM idempotency_keys_inbox")
		}
	})
}

func TestErrorOfOrderingKeyIsQuotedAndShortened(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		broken := a.failDelivery(customerEvent, func(webhook.Event) (string, error) {
			return "", errors.New("\x00\xff\n\x1b[2Jforged" + strings.Repeat("é", 1<<20))
		})
		broken.requireLogged(`\n\x1b[2Jforged`, 1)
		broken.requireLogged(strings.Repeat("é", 500), 0)
		requireContains(t, a.onlyDeadLetter().LastError, "(truncated)")
	})
}

func TestRedeliveryGivesAnEventItsOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.failDelivery(customerEvent, failingKey)
		a.failDelivery(`{"id":"changed","customer":"c","pending_webhooks":2}`, failingKey)
		endpoint := a.Webhook(stripeByCustomer(), storeOrderingKey)
		a.runOnce()
		a.requireOrders()

		deliver(t, endpoint, stripeRequest(t, customerEvent))
		deliver(t, endpoint, stripeRequest(t, `{"id":"changed","customer":"c","pending_webhooks":1}`))
		a.runOnce()
		a.requireOrders("e:c", "changed:c")
		a.requireEmpty()
	})
}

func TestRetryRunsAnEventWithoutItsOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.failDelivery(customerEvent, failingKey)
		a.Webhook(stripeByCustomer(), storeOrderingKey)
		a.retry(inbox.Filter{}, 1)
		a.requireLogged("run without order", 1)
		a.runOnce()
		a.requireOrders("e:")
		a.requireEmpty()
	})
}

// newRedeliveredRefund returns an app in which "paid" is a dead letter. "refunded" has a dead letter without an ordering key,
// and a redelivery that waits for "paid".
func newRedeliveredRefund(t *testing.T) *app {
	t.Helper()
	a := newApp(t, setup{})
	endpoint := a.Webhook(stripeByCustomer(), storeOrderingKey)
	deliver(t, endpoint, stripeRequest(t, `{"id":"paid","customer":"c"}`))
	a.cancelEvent("paid")
	a.failDelivery(`{"id":"refunded","customer":"c","pending_webhooks":2}`, failingKey)
	deliver(t, endpoint, stripeRequest(t, `{"id":"refunded","customer":"c","pending_webhooks":1}`))
	a.runOnce()
	a.requireCounts(1, 2)
	return a
}

func (a *app) cancelEvent(id string) {
	a.t.Helper()
	if _, err := a.Cancel(a.t.Context(), inbox.Filter{ID: id}); err != nil {
		a.t.Fatal(err)
	}
}

func TestBulkRetryKeepsTheOrderOfARedeliveredEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newRedeliveredRefund(t)
		a.retry(inbox.Filter{Source: "stripe", Cancelled: true}, 1)
		a.requireLogged("run without order", 0)
		a.runOnce()
		a.requireOrders("paid:c", "refunded:c")
		a.requireEmpty()
	})
}

func TestBulkRetryPrefersARedeliveryThatIsADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newRedeliveredRefund(t)
		a.cancelEvent("refunded")
		a.retry(inbox.Filter{Force: true, Cancelled: true}, 2)
		a.runOnce()
		a.requireOrders("paid:c", "refunded:c")
		a.requireEmpty()
	})
}

func TestRetryByIDRunsARedeliveredEventWithoutOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newRedeliveredRefund(t)
		a.retry(inbox.Filter{ID: "refunded"}, 1)
		a.requireLogged("run without order", 1)
		a.runOnce()
		a.requireOrders("refunded:")
	})
}

func TestUnusableOrderingKeyLeavesAKnownEventAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		deliver(t, a.Webhook(stripeByCustomer(), storeOrderingKey), stripeRequest(t, customerEvent))
		for range 2 { // The event is first pending, and then processed.
			a.failDelivery(customerEvent, failingKey)
			a.runOnce()
			a.requireOrders("e:c")
			a.requireEmpty()
		}
	})
}

func TestRetryNeedsForceIfTheEventMayHaveBeenProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.exec("DROP TABLE idempotency_keys")
		a.failDelivery(customerEvent, failingKey)
		requireEqual(t, "expired dead letters", a.count("idempotency_keys_inbox WHERE run_at IS NULL AND safe_until <= failed_at"), 1)
	})
}

func TestRetryNeedsForceIfTheEarlierIDWasProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		deliver(t, a.Webhook(webhook.Stripe(secret), storeEvent), stripeRequest(t, customerEvent))
		a.runOnce()

		sender := webhook.Stripe(secret)
		sender.OrderingKey = failingKey
		sender.EarlierID = sender.ID
		sender.ID = func(_ http.Header, body []byte) (string, error) { return string(body), nil }
		endpoint := a.another(setup{}).Webhook(sender, storeEvent)
		for _, body := range []string{customerEvent, `{"id":"new"}`} {
			requireStatus(t, serve(endpoint, stripeRequest(t, body)), http.StatusInternalServerError)
			requireEqual(t, "expired dead letters", a.count("idempotency_keys_inbox WHERE safe_until <= failed_at"), 1)
		}
		a.requireCounts(0, 2)
	})
}

func TestChangedRedeliveryKeepsTheOrderingKeyOfItsEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		deliver(t, a.Webhook(stripeByCustomer(), storeEvent), stripeRequest(t, customerEvent))
		a.failDelivery(`{"id":"e","customer":"c","pending_webhooks":1}`, failingKey)
		a.requireCounts(2, 0)
		requireEqual(t, "messages with the key", a.count("idempotency_keys_inbox WHERE ordering_key = 'c'"), 2)
	})
}
