package inbox_test

import (
	"fmt"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// stripeEndpoints returns every kind of endpoint for one handler.
func (a *app) stripeEndpoints(handle func(*gorm.DB) error) map[string]http.Handler {
	stripe := webhook.Stripe(secret)
	handleEvent := func(tx *gorm.DB, _ webhook.Event) error { return handle(tx) }
	existing := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(a.db.WithContext(r.Context())); err != nil {
			webhook.Error(w, r, err)
		}
	})
	return map[string]http.Handler{
		"Handler": webhook.Handler(a.db, stripe, handleEvent),
		"EventID": webhook.EventID(a.db, stripe)(existing),
		"inbox":   a.Webhook(stripe, handleEvent),
	}
}

// processStripeEvent delivers an event, and runs it if the endpoint has only stored it.
func (a *app) processStripeEvent(endpoint http.Handler, id string) {
	a.t.Helper()
	deliver(a.t, endpoint, stripeRequest(a.t, fmt.Sprintf(`{"id": %q}`, id)))
	a.runOnce()
}

func TestEarlyReturnIsFinalUnlessItSkips(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var handle func(*gorm.DB) error
		for kind, endpoint := range a.stripeEndpoints(func(tx *gorm.DB) error { return handle(tx) }) {
			for id, early := range map[string]error{kind + " nil": nil, kind + " skip": idempotency.ErrSkip} {
				handle = func(*gorm.DB) error { return early }
				a.processStripeEvent(endpoint, id)
				handle = func(tx *gorm.DB) error { return createOrder(tx, id) }
				a.processStripeEvent(endpoint, id)
				a.processStripeEvent(endpoint, id)
			}
		}
		a.requireOrders("Handler skip", "EventID skip", "inbox skip")
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
	})
}

func TestRejectionInDoValueCanBeRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		_, _, err := idempotency.DoValue(a.db, jobs, "e", nil, func(tx *gorm.DB) (int, error) {
			requireNoError(t, createOrder(tx, "rejected"))
			return 0, reject(errHandler)
		})
		requireError(t, err, errHandler)
		requireEqual(t, "decision", idempotency.Decide(err), idempotency.Ack)
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
		_, _, err = idempotency.DoValue(a.db, jobs, "e", nil, func(tx *gorm.DB) (int, error) { return 1, createOrder(tx, "accepted") })
		requireNoError(t, err)
		a.requireOrders("accepted")
	})
}
