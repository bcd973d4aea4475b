package gormtest

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/tooling/signing"
)

// Fixture is a delivery as its sender makes it. The same number is the same event. The body is small, and has the
// members by which handlers and digests go wrong. [Fixture.Request] signs it.
type Fixture struct {
	Source  string // "stripe", "github" or "shopify"
	EventID string // as the sender names it, in the body or in a header
	Header  http.Header
	Body    []byte
}

// Request is the delivery as a request to a handler, signed with a secret.
func (f Fixture) Request(secret string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", bytes.NewReader(f.Body))
	r.Header = f.Header.Clone()
	_ = signing.Sign(r, f.Source, secret, f.Body, time.Now()) // a source of the user's own stays unsigned
	return r
}

// Stripe is a payment that succeeded. Its id is in the body. So is the number of deliveries that are outstanding, which
// differs between attempts 1, 2, …: with the plugin's default digest the second attempt is ErrDigestMismatch; a
// JSONDigest that ignores /pending_webhooks makes it a replay.
func Stripe(event, attempt int) Fixture {
	id := fmt.Sprintf("evt_%016d", event)
	body := fmt.Sprintf(`{"id":%q,"object":"event","type":"payment_intent.succeeded","livemode":false,"pending_webhooks":%d,`+
		`"data":{"object":{"id":"pi_%016d","object":"payment_intent","amount":4200,"currency":"eur","status":"succeeded"}}}`,
		id, max(3-attempt, 0), event)
	return Fixture{Source: "stripe", EventID: id, Header: headerOfJSON(), Body: []byte(body)}
}

// GitHub is an issue that was opened. Its id is in the header X-GitHub-Delivery alone, and the same at each redelivery.
// It names no webhook in X-GitHub-Hook-ID, so that its EventID is all of the key that webhook.GitHub takes.
func GitHub(event int) Fixture {
	id := fmt.Sprintf("72d3162e-cc78-11e3-81ab-%012x", event)
	header := headerOfJSON()
	header.Set("X-GitHub-Event", "issues") //nolint:canonicalheader // as GitHub writes it
	header.Set("X-GitHub-Delivery", id)    //nolint:canonicalheader // the same
	body := fmt.Sprintf(`{"action":"opened","issue":{"number":%d,"title":"It happened twice"},`+
		`"repository":{"id":1,"full_name":"shop/app"}}`, event)
	return Fixture{Source: "github", EventID: id, Header: header, Body: []byte(body)}
}

// Shopify is an order that was paid. Its id is in the header X-Shopify-Webhook-Id. X-Shopify-Event-Id is not the
// event's, but that of what the merchant did: a handler that takes that for the id is wrong once one action has several
// events.
func Shopify(event int) Fixture {
	id := fmt.Sprintf("b54557e4-bdd9-4b37-8a5f-%012x", event)
	header := headerOfJSON()
	header.Set("X-Shopify-Topic", "orders/paid")
	header.Set("X-Shopify-Event-Id", fmt.Sprintf("98880550-7158-44d4-b7cd-%012x", event))
	header.Set("X-Shopify-Webhook-Id", id)
	header.Set("X-Shopify-Triggered-At", "2025-03-01T12:00:00.000000000Z")
	body := fmt.Sprintf(`{"id":%d,"admin_graphql_api_id":"gid://shopify/Order/%[1]d","financial_status":"paid",`+
		`"total_price":"42.00"}`, 4500000000000+event)
	return Fixture{Source: "shopify", EventID: id, Header: header, Body: []byte(body)}
}

func headerOfJSON() http.Header { return http.Header{"Content-Type": {"application/json"}} }
