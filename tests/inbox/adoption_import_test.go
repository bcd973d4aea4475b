package inbox_test

import (
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestImportedIDsAreDuplicates(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		endpoints := a.stripeEndpoints(func(tx *gorm.DB) error { return createOrder(tx, "processed") })
		a.processStripeEvent(endpoints["Handler"], "recent")
		ids := []string{"old", "recent", "old", "older"}
		for range 2 {
			a.settle("stripe", ids...)
		}
		for _, endpoint := range endpoints {
			for _, id := range ids {
				a.processStripeEvent(endpoint, id)
			}
		}
		a.requireOrders("processed")
		a.requireEmpty()
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
		a.requireLogged("unknown digest", 0)
	})
}

func TestImportedIDsMatchLongerKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.settle("github", "old")
		a.settle("slack", "old")
		github := a.Webhook(webhook.GitHub(secret), storeEvent)
		slack := webhook.Handler(a.db, webhook.Slack(secret), storeEvent)
		for _, id := range []string{"old", "new"} {
			deliver(t, github, gitHubRequest(t, id, "{}"))
			deliver(t, slack, signed(t, "slack", "/", fmt.Sprintf(`{"event_id": %q, "api_app_id": "A1"}`, id)))
		}
		a.runOnce()
		a.requireOrders("new", "new")
		a.requireEmpty()
	})
}

// The manual of 0.19.0 had a recipe that stored such keys.
func TestKeysWithTheDigestImportedStayDuplicates(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		imported := idempotency.Digest{Name: "imported", Sum: func([]byte) [32]byte { return [32]byte{} }}
		doNothing := func(*gorm.DB, []idempotency.Event) error { return nil }
		_, err := idempotency.DoBatch(a.db, "stripe", []idempotency.Event{{ID: "old"}}, doNothing, idempotency.WithDigest(imported))
		requireNoError(t, err)
		for _, endpoint := range a.stripeEndpoints(func(tx *gorm.DB) error { return createOrder(tx, "processed") }) {
			a.processStripeEvent(endpoint, "old")
		}
		a.requireOrders()
		a.requireEmpty()
		requireEqual(t, "Replayed", a.settle("stripe", "old")[0].Replayed, true)
		value, _, err := idempotency.DoValue(a.db, "stripe", "old", []byte("body"), func(*gorm.DB) (int, error) { return 1, nil })
		requireNoError(t, err)
		requireEqual(t, "value", value, 0)
	})
}
