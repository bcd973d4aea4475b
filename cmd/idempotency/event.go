package main

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"net/http"
	"strings"
)

// eventTemplate is a sample event of one provider. In header and body, ID is replaced with the event's ID and NUMBER with
// a number derived from it, so that two events never collide in a unique column.
type eventTemplate struct {
	// idField is the payload field that holds the event's ID, or "" if the ID is in a header.
	idField string
	header  map[string]string
	body    string
}

// eventTemplates has a sample event for each value of --sender.
var eventTemplates = map[string]eventTemplate{
	"stripe": {
		idField: "id",
		body: `{"id":"ID","object":"event","type":"payment_intent.succeeded","livemode":false,"pending_webhooks":1,` +
			`"data":{"object":{"id":"pi_ID","object":"payment_intent","amount":4200,"currency":"eur","status":"succeeded"}}}`,
	},
	"github": {
		header: map[string]string{"X-Github-Delivery": "ID", "X-Github-Event": "issues"},
		body:   `{"action":"opened","issue":{"id":NUMBER,"number":NUMBER,"title":"It happened twice"},"repository":{"id":1,"full_name":"shop/app"}}`,
	},
	"shopify": {
		header: map[string]string{"X-Shopify-Event-Id": "ID", "X-Shopify-Webhook-Id": "ID", "X-Shopify-Topic": "orders/paid"},
		body:   `{"id":NUMBER,"admin_graphql_api_id":"gid://shopify/Order/NUMBER","financial_status":"paid","total_price":"42.00"}`,
	},
	"slack": {
		idField: "event_id",
		body:    `{"event_id":"ID","type":"event_callback","event":{"type":"message","channel":"C1","user":"U1","text":"ID"}}`,
	},
	"standard": {
		header: map[string]string{"Webhook-Id": "ID"},
		body:   `{"type":"invoice.paid","timestamp":"2026-01-02T03:04:05Z","data":{"id":"ID","amount":4200}}`,
	},
	"paddle": {
		idField: "event_id",
		body: `{"event_id":"ID","event_type":"transaction.completed","occurred_at":"2026-01-02T03:04:05Z",` +
			`"notification_id":"ntf_ID","data":{"id":"txn_ID","status":"completed","currency_code":"EUR"}}`,
	},
	"gitlab": {
		header: map[string]string{"Webhook-Id": "ID", "Idempotency-Key": "ID", "X-Gitlab-Event": "Issue Hook"},
		body:   `{"object_kind":"issue","project":{"id":1},"object_attributes":{"id":NUMBER,"iid":NUMBER,"action":"open"}}`,
	},
	"square": {
		idField: "event_id",
		body: `{"event_id":"ID","merchant_id":"M1","type":"payment.updated","created_at":"2026-01-02T03:04:05Z",` +
			`"data":{"type":"payment","id":"ID","object":{"payment":{"id":"ID","status":"COMPLETED"}}}}`,
	},
	"twilio": {
		header: map[string]string{"I-Twilio-Idempotency-Token": "ID", "Content-Type": "application/x-www-form-urlencoded"},
		body:   "AccountSid=AC1&MessageSid=ID&MessageStatus=delivered",
	},
	"api": {
		header: map[string]string{"Idempotency-Key": "ID"},
		body:   `{"id":"ID","amount":4200,"currency":"eur"}`,
	},
}

// newEvent returns the header and body of an event from sender, using payload if it is not nil. The same ID always
// produces the same event.
func newEvent(sender, id string, payload []byte) (http.Header, []byte, error) {
	template := eventTemplates[sender]
	placeholders := strings.NewReplacer("ID", id, "NUMBER", fmt.Sprint(crc32.ChecksumIEEE([]byte(id))))
	header := http.Header{"Content-Type": {"application/json"}}
	for name, value := range template.header {
		header.Set(name, placeholders.Replace(value))
	}
	switch {
	case payload == nil:
		return header, []byte(placeholders.Replace(template.body)), nil
	case sender == "twilio": // Twilio's payload is a form.
		return header, payload, nil
	case !json.Valid(payload):
		return nil, nil, errors.New("--body: the payload is no JSON")
	case template.idField == "":
		return header, payload, nil
	}
	var fields map[string]json.RawMessage
	if json.Unmarshal(payload, &fields) != nil || fields == nil {
		return nil, nil, fmt.Errorf("--body: the payload is no JSON object, and %s has the event's id in its field %s", sender, template.idField)
	}
	fields[template.idField] = json.RawMessage(`"` + id + `"`)
	payload, err := json.Marshal(fields)
	return header, payload, err
}

// newID returns a random ID in UUID format, which most providers use, so that it fits a uuid column.
func newID() string {
	var id [16]byte
	_, _ = rand.Read(id[:]) // It never fails.
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}
