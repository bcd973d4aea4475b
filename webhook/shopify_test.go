package webhook_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Header lines of Shopify requests. shopifyEndpoint.post replaces VALID with the signature.
const (
	xSignature   = "X-Shopify-Hmac-Sha256:VALID\n"
	xWebhook     = "X-Shopify-Webhook-Id:w\n"
	xEvent       = "X-Shopify-Event-Id:e\n"
	xTopic       = "X-Shopify-Topic:t\n"
	newSignature = "shopify-hmac-sha256:VALID\n"
	newWebhook   = "shopify-webhook-id:w\n"
	newEvent     = "shopify-event-id:e\n"
	newTopic     = "shopify-topic:t\n"
)

// shopifyEndpoint has a source of its own and counts the runs of its handler.
type shopifyEndpoint struct {
	handler http.Handler
	source  string
	runs    int
}

// shopifyEndpoints returns one endpoint that uses Handler and one that uses EventID.
func shopifyEndpoints(db *gorm.DB, name string) []*shopifyEndpoint {
	sender := webhook.Shopify("another", secret)

	direct := &shopifyEndpoint{source: "Handler, " + name}
	sender.Source = direct.source
	direct.handler = webhook.Handler(db, sender, func(*gorm.DB, webhook.Event) error {
		direct.runs++
		return nil
	})

	wrapped := &shopifyEndpoint{source: "EventID, " + name}
	sender.Source = wrapped.source
	wrapped.handler = webhook.EventID(db, sender)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		wrapped.runs++
	}))
	return []*shopifyEndpoint{direct, wrapped}
}

// post returns "processed", "replayed" or, for any other outcome, the status.
func (e *shopifyEndpoint) post(headers, body string) string {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	signature := base64.StdEncoding.EncodeToString(sign("", body))
	for line := range strings.Lines(strings.ReplaceAll(headers, "VALID", signature)) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), ":")
		r.Header.Add(name, value)
	}
	before := e.runs
	w := httptest.NewRecorder()
	e.handler.ServeHTTP(w, r)
	switch {
	case e.runs > before:
		return "processed"
	case w.Header().Get("Idempotent-Replayed") == "true":
		return "replayed"
	}
	return fmt.Sprint(w.Code)
}

func TestShopifyKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, c := range map[string]struct{ headers, key string }{
			"X- names":               {xSignature + xWebhook + xEvent + xTopic, "w"},
			"new names":              {newSignature + newWebhook + newEvent + newTopic, "w"},
			"event ID":               {xSignature + xEvent + xTopic, "t e"},
			"new event ID":           {newSignature + newEvent + newTopic, "t e"},
			"mixed names":            {newSignature + xEvent + newTopic, "t e"},
			"new webhook ID":         {xSignature + newWebhook + xEvent + xTopic, "w"},
			"conflicting webhook ID": {xSignature + xWebhook + "Shopify-Webhook-Id:other", "w"},
			"conflicting event ID":   {xSignature + xEvent + xTopic + "Shopify-Event-Id:other\nShopify-Topic:other", "t e"},
			"conflicting signature":  {xSignature + xWebhook + "Shopify-Hmac-Sha256:wrong", "w"},
			"unused headers repeat":  {xSignature + xWebhook + newWebhook + newWebhook + xEvent + xEvent, "w"},
			"empty X- headers":       {newSignature + newWebhook + "X-Shopify-Webhook-Id:\nX-Shopify-Hmac-Sha256:", "w"},
			"joined by a proxy":      {xSignature + "X-Shopify-Event-Id:e, e\nX-Shopify-Topic:t, t", "t e"},
		} {
			for _, e := range shopifyEndpoints(db, name) {
				for _, want := range []string{"processed", "replayed"} {
					got := e.post(c.headers, "{}")
					if got != want {
						t.Errorf("%s: got %s, want %s", e.source, got, want)
					}
				}
				var keys []string
				err := db.Model(&idempotency.IdempotencyKey{}).Where("source = ?", e.source).Pluck("event_id", &keys).Error
				if err != nil || !slices.Equal(keys, []string{c.key}) {
					t.Errorf("%s: got keys %q (error %v), want %q", e.source, keys, err, c.key)
				}
			}
		}
	})
}

func TestShopifyRejectsMalformedHeaders(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := logged(open(t))
		for name, c := range map[string]struct{ headers, status string }{
			"no ID":                  {xSignature + xTopic, "400"},
			"no topic":               {xSignature + xEvent, "400"},
			"empty webhook ID":       {xSignature + xEvent + xTopic + "X-Shopify-Webhook-Id:", "400"},
			"empty new webhook ID":   {xSignature + xEvent + xTopic + "Shopify-Webhook-Id:", "400"},
			"repeated webhook ID":    {xSignature + xEvent + xTopic + xWebhook + xWebhook + newWebhook, "400"},
			"empty, then a value":    {xSignature + "X-Shopify-Webhook-Id:\n" + xWebhook + newWebhook, "400"},
			"repeated event ID":      {xSignature + xEvent + xEvent + xTopic, "400"},
			"repeated topic":         {xSignature + xEvent + xTopic + xTopic, "400"},
			"joined empty event IDs": {xSignature + xTopic + "X-Shopify-Event-Id:,", "400"},
			"no signature":           {newWebhook, "401"},
			"wrong new signature":    {newWebhook + "Shopify-Hmac-Sha256:wrong", "401"},
			"wrong X- signature":     {newWebhook + newSignature + "X-Shopify-Hmac-Sha256:wrong", "401"},
		} {
			for _, e := range shopifyEndpoints(db, name) {
				got := e.post(c.headers, "{}")
				if got != c.status {
					t.Errorf("%s: got %s, want %s", e.source, got, c.status)
				}
			}
		}
	})
}

func TestShopifyWithAStoredKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := logged(open(t))
		for name, c := range map[string]struct{ stored, headers, body, want string }{
			"webhook ID, new name":   {"w", newWebhook + newEvent + newTopic, "{}", "replayed"},
			"event ID":               {"t e", xEvent + xTopic, "{}", "replayed"},
			"event ID, new name":     {"t e", newEvent + newTopic, "{}", "replayed"},
			"gains a webhook ID":     {"t e", xWebhook + xEvent + xTopic, "{}", "replayed"},
			"gains a new webhook ID": {"t e", newWebhook + newEvent + newTopic, "{}", "replayed"},
			"stored doubled":         {"t e, e", xTopic + "X-Shopify-Event-Id:e, e", "{}", "replayed"},
			"arrives doubled":        {"t e", xWebhook + xTopic + "X-Shopify-Event-Id:e, e", "{}", "replayed"},
			"different topic":        {"other e", xEvent + xTopic, "{}", "processed"},
			"different body":         {"t e", xEvent + xTopic, "[]", "422"},
			"different body and ID":  {"t e", newWebhook + newEvent + newTopic, "[]", "processed"},
			// A documented limitation: the stored key does not contain the event ID.
			"loses its webhook ID": {"w", xEvent + xTopic, "{}", "processed"},
		} {
			for _, e := range shopifyEndpoints(db, name) {
				if _, err := idempotency.Do(db, e.source, c.stored, []byte("{}"), func(*gorm.DB) error { return nil }); err != nil {
					t.Fatal(err)
				}
				got := e.post(xSignature+c.headers, c.body)
				if got != c.want {
					t.Errorf("%s: got %s, want %s", e.source, got, c.want)
				}
			}
		}
	})
}
