package stores_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const shopifySecret = "secret"

func TestShopifyHeadersWithHandler(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		handle := func(tx *gorm.DB, event webhook.Event) error { return createOrder(event.ID)(tx) }
		checkShopifyHeaders(t, db, webhook.Handler(db, webhook.Shopify(shopifySecret), handle))
	})
}

func TestShopifyHeadersWithEventID(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		existing := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			requireNoError(t, db.WithContext(r.Context()).Create(&Order{}).Error)
		})
		checkShopifyHeaders(t, db, webhook.EventID(db, webhook.Shopify(shopifySecret))(existing))
	})
}

// checkShopifyHeaders delivers two events with varying headers and checks that each is processed once.
func checkShopifyHeaders(t *testing.T, db *gorm.DB, endpoint http.Handler) {
	t.Helper()
	request := func(event int) *http.Request { return gormtest.Shopify(event).Request(shopifySecret) }
	for i, c := range []struct {
		request  *http.Request
		replayed string
	}{
		{request: withoutWebhookID(request(1)), replayed: ""},
		{request: withoutWebhookID(request(1)), replayed: "true"},
		{request: withoutXPrefix(withoutWebhookID(request(1))), replayed: "true"},
		{request: withoutXPrefix(request(1)), replayed: "true"},
		{request: request(1), replayed: "true"},
		{request: withoutXPrefix(request(2)), replayed: ""},
		{request: request(2), replayed: "true"},
	} {
		w := httptest.NewRecorder()
		endpoint.ServeHTTP(w, c.request)
		if w.Code != http.StatusOK || w.Header().Get("Idempotent-Replayed") != c.replayed {
			t.Errorf("request %d: %d %v %s", i, w.Code, w.Header(), w.Body)
		}
	}
	gormtest.RequireKey(t, db, "shopify", "orders/paid "+request(1).Header.Get("X-Shopify-Event-Id"))
	assertCounts(t, db, 3, 2) // event 1 is stored under both of its keys
}

func withoutWebhookID(r *http.Request) *http.Request {
	r.Header.Del("X-Shopify-Webhook-Id")
	return r
}

func withoutXPrefix(r *http.Request) *http.Request {
	renamed := http.Header{}
	for name, values := range r.Header {
		renamed[strings.TrimPrefix(name, "X-")] = values
	}
	r.Header = renamed
	return r
}
