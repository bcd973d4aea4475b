package inbox_test

import (
	"fmt"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

var placeholders = []string{
	" ", "<nil>", "%!s(<nil>)", "<no value>", "null", " null ", "NULL", "undefined", "NaN", "None", "[object Object]",
	"00000000-0000-0000-0000-000000000000",
}

func TestPlaceholderIDIsRefusedAtEveryEntryPoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		write := func(tx *gorm.DB) error { return createOrder(tx, "written") }
		existing := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { _ = write(a.db.WithContext(r.Context())) })
		stored := a.Webhook(webhook.Stripe(secret), storeEvent)
		for _, id := range placeholders {
			requireError(t, idempotency.ValidateKey(jobs, id), idempotency.ErrInvalidKey)
			_, err := idempotency.Do(a.db, jobs, id, nil, write)
			requireError(t, err, idempotency.ErrInvalidKey)
			_, err = idempotency.Replay(a.db, jobs, id, nil)
			requireError(t, err, idempotency.ErrInvalidKey)
			results, _ := idempotency.DoBatch(a.db, jobs, []idempotency.Event{{ID: id}}, func(tx *gorm.DB, _ []idempotency.Event) error { return write(tx) })
			requireError(t, results[0].Err, idempotency.ErrInvalidKey)
			requireError(t, a.Add(a.db, job(id)), idempotency.ErrInvalidKey)
			_, err = webhook.Process(a.db, webhook.Stripe(secret), webhook.Event{ID: id}, write)
			requireError(t, err, idempotency.ErrInvalidKey)

			body := fmt.Sprintf(`{"id":%[1]q,"event_id":%[1]q,"api_app_id":"A1"}`, id)
			custom := webhook.GitHub(secret)
			custom.ID = func(http.Header, []byte) (string, error) { return id, nil }
			api := webhook.IdempotencyKey(a.db, func(*http.Request) string { return "ann" })(existing)
			for _, c := range []struct {
				endpoint http.Handler
				request  *http.Request
			}{
				{endpoint: stored, request: stripeRequest(t, body)},
				{endpoint: webhook.Handler(a.db, custom, storeEvent), request: gitHubRequest(t, "1", body)},
				{endpoint: webhook.Handler(a.db, webhook.GitHub(secret), storeEvent), request: gitHubRequest(t, id, body)},
				{endpoint: webhook.EventID(a.db, webhook.Slack(secret))(existing), request: signed(t, "slack", "/", body)},
				{
					endpoint: webhook.Handler(a.db, webhook.Shopify(secret), storeEvent),
					request:  signed(t, "shopify", "/", body, "X-Shopify-Event-Id", id, "X-Shopify-Topic", "orders/create"),
				},
				{endpoint: api, request: signed(t, "api", "/", body, "Idempotency-Key", id)},
				{endpoint: api, request: signed(t, "api", "/", body, "Idempotency-Key", `"`+id+`"`)},
			} {
				requireStatus(t, serve(c.endpoint, c.request), http.StatusBadRequest)
			}
		}
		a.requireOrders()
		a.requireEmpty()
		for _, id := range []string{"0", "000", "-1", "test", "nullable", "order-null"} {
			requireNoError(t, idempotency.ValidateKey(jobs, id))
		}
	})
}

func TestPlaceholderIsNoEarlierID(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		sender := webhook.GitHub(secret)
		sender.EarlierID = func(http.Header, []byte) (string, error) { return "<nil>", nil }
		requireEqual(t, "settled", enter(a, sender, gitHubRequest(t, "1", "{}"), "1"), true)
		a.requireOrders("1")
	})
}

func TestInvalidEarlierIDIsIgnored(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		sender := webhook.GitHub(secret)
		sender.EarlierID = func(http.Header, []byte) (string, error) { return "a\x00b", nil }
		requireEqual(t, "settled", enter(a, sender, gitHubRequest(t, "1", "{}"), "1"), true)
		a.requireOrders("1")
	})
}

func TestStoredPlaceholderRemainsReachable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("processed")
		a.runOnce()
		a.add("pending")
		a.exec("UPDATE idempotency_keys SET event_id = 'null'")
		a.exec("UPDATE idempotency_keys_inbox SET event_id = '<nil>'")
		a.runOnce()

		letters := a.deadLetters(inbox.Filter{Source: jobs, ID: "<nil>"})
		requireEqual(t, "dead letters", len(letters), 1)
		requireEqual(t, "body", string(letters[0].Body), "body of pending")
		requireContains(t, letters[0].LastError, "placeholder")
		_, err := idempotency.Lookup(t.Context(), a.db, jobs, "null")
		requireNoError(t, err)
		requireNoError(t, idempotency.Forget(t.Context(), a.db, jobs, "null"))
	})
}
