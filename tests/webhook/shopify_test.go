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
			"X- names":               {headers: xSignature + xWebhook + xEvent + xTopic, key: "w"},
			"new names":              {headers: newSignature + newWebhook + newEvent + newTopic, key: "w"},
			"event ID":               {headers: xSignature + xEvent + xTopic, key: "t e"},
			"new event ID":           {headers: newSignature + newEvent + newTopic, key: "t e"},
			"mixed names":            {headers: newSignature + xEvent + newTopic, key: "t e"},
			"new webhook ID":         {headers: xSignature + newWebhook + xEvent + xTopic, key: "w"},
			"conflicting webhook ID": {headers: xSignature + xWebhook + "Shopify-Webhook-Id:other", key: "w"},
			"conflicting event ID":   {headers: xSignature + xEvent + xTopic + "Shopify-Event-Id:other\nShopify-Topic:other", key: "t e"},
			"conflicting signature":  {headers: xSignature + xWebhook + "Shopify-Hmac-Sha256:wrong", key: "w"},
			"unused headers repeat":  {headers: xSignature + xWebhook + newWebhook + newWebhook + xEvent + xEvent, key: "w"},
			"empty X- headers":       {headers: newSignature + newWebhook + "X-Shopify-Webhook-Id:\nX-Shopify-Hmac-Sha256:", key: "w"},
			"joined by a proxy":      {headers: xSignature + "X-Shopify-Event-Id:e, e\nX-Shopify-Topic:t, t", key: "t e"},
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
			"no ID":                  {headers: xSignature + xTopic, status: "400"},
			"no topic":               {headers: xSignature + xEvent, status: "400"},
			"empty webhook ID":       {headers: xSignature + xEvent + xTopic + "X-Shopify-Webhook-Id:", status: "400"},
			"empty new webhook ID":   {headers: xSignature + xEvent + xTopic + "Shopify-Webhook-Id:", status: "400"},
			"repeated webhook ID":    {headers: xSignature + xEvent + xTopic + xWebhook + xWebhook + newWebhook, status: "400"},
			"empty, then a value":    {headers: xSignature + "X-Shopify-Webhook-Id:\n" + xWebhook + newWebhook, status: "400"},
			"repeated event ID":      {headers: xSignature + xEvent + xEvent + xTopic, status: "400"},
			"repeated topic":         {headers: xSignature + xEvent + xTopic + xTopic, status: "400"},
			"joined empty event IDs": {headers: xSignature + xTopic + "X-Shopify-Event-Id:,", status: "400"},
			"no signature":           {headers: newWebhook, status: "401"},
			"wrong new signature":    {headers: newWebhook + "Shopify-Hmac-Sha256:wrong", status: "401"},
			"wrong X- signature":     {headers: newWebhook + newSignature + "X-Shopify-Hmac-Sha256:wrong", status: "401"},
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
			"webhook ID, new name":   {stored: "w", headers: newWebhook + newEvent + newTopic, body: "{}", want: "replayed"},
			"event ID":               {stored: "t e", headers: xEvent + xTopic, body: "{}", want: "replayed"},
			"event ID, new name":     {stored: "t e", headers: newEvent + newTopic, body: "{}", want: "replayed"},
			"gains a webhook ID":     {stored: "t e", headers: xWebhook + xEvent + xTopic, body: "{}", want: "replayed"},
			"gains a new webhook ID": {stored: "t e", headers: newWebhook + newEvent + newTopic, body: "{}", want: "replayed"},
			"stored doubled":         {stored: "t e, e", headers: xTopic + "X-Shopify-Event-Id:e, e", body: "{}", want: "replayed"},
			"arrives doubled":        {stored: "t e", headers: xWebhook + xTopic + "X-Shopify-Event-Id:e, e", body: "{}", want: "replayed"},
			"different topic":        {stored: "other e", headers: xEvent + xTopic, body: "{}", want: "processed"},
			"different body":         {stored: "t e", headers: xEvent + xTopic, body: "[]", want: "422"},
			"different body and ID":  {stored: "t e", headers: newWebhook + newEvent + newTopic, body: "[]", want: "processed"},
			// A documented limitation: the stored key does not contain the event ID.
			"loses its webhook ID": {stored: "w", headers: xEvent + xTopic, body: "{}", want: "processed"},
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
