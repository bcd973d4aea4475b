package main

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/jsonfile"
)

const (
	formContentType = "application/x-www-form-urlencoded"
	standardBody    = `{"type":"invoice.paid","timestamp":"2026-01-02T03:04:05Z","data":{"id":"ID","amount":4200}}`
)

// eventTemplate is a sample event of one provider. In header and body, ID is replaced with the event's ID and NUMBER
// with a number derived from it, so that two events never collide in a unique column.
type eventTemplate struct {
	// The event ID is in either the payload field idField or the header idHeader. The other one is "".
	idField  string
	idHeader string

	header map[string]string
	body   string
}

// eventTemplates has a sample event for each value of --sender.
var eventTemplates = map[string]eventTemplate{
	"stripe": {
		idField: "id",
		body: `{"id":"ID","object":"event","type":"payment_intent.succeeded","livemode":false,"pending_webhooks":1,` +
			`"data":{"object":{"id":"pi_ID","object":"payment_intent","amount":4200,"currency":"eur","status":"succeeded"}}}`,
	},
	"github": {
		idHeader: "X-Github-Delivery",
		header:   map[string]string{"X-Github-Event": "issues"},
		body: `{"action":"opened","issue":{"id":NUMBER,"number":NUMBER,"title":"It happened twice"},` +
			`"repository":{"id":1,"full_name":"shop/app"}}`,
	},
	"shopify": {
		idHeader: "X-Shopify-Webhook-Id",
		header:   map[string]string{"X-Shopify-Event-Id": "ID", "X-Shopify-Topic": "orders/paid"},
		body:     `{"id":NUMBER,"admin_graphql_api_id":"gid://shopify/Order/NUMBER","financial_status":"paid","total_price":"42.00"}`,
	},
	"slack": {
		idField: "event_id",
		body:    `{"event_id":"ID","type":"event_callback","event":{"type":"message","channel":"C1","user":"U1","text":"ID"}}`,
	},
	"standard": {idHeader: "Webhook-Id", body: standardBody},
	"svix":     {idHeader: "Svix-Id", body: standardBody},
	"paddle": {
		idField: "event_id",
		body: `{"event_id":"ID","event_type":"transaction.completed","occurred_at":"2026-01-02T03:04:05Z",` +
			`"notification_id":"ntf_ID","data":{"id":"txn_ID","status":"completed","currency_code":"EUR"}}`,
	},
	"gitlab": {
		idHeader: "Webhook-Id",
		header:   map[string]string{"Idempotency-Key": "ID", "X-Gitlab-Event": "Issue Hook"},
		body:     `{"object_kind":"issue","project":{"id":1},"object_attributes":{"id":NUMBER,"iid":NUMBER,"action":"open"}}`,
	},
	"square": {
		idField: "event_id",
		body: `{"event_id":"ID","merchant_id":"M1","type":"payment.updated","created_at":"2026-01-02T03:04:05Z",` +
			`"data":{"type":"payment","id":"ID","object":{"payment":{"id":"ID","status":"COMPLETED"}}}}`,
	},
	"twilio": {
		idHeader: "I-Twilio-Idempotency-Token",
		header:   map[string]string{"Content-Type": formContentType},
		body:     "AccountSid=AC1&MessageSid=ID&MessageStatus=delivered",
	},
	"api": {
		idHeader: "Idempotency-Key",
		body:     `{"id":"ID","amount":4200,"currency":"eur"}`,
	},
}

// senderList returns the values of --sender, for help and error messages.
func senderList() string { return strings.Join(slices.Sorted(maps.Keys(eventTemplates)), ", ") }

// event is an unsigned event that is ready to send.
type event struct {
	id     string
	header http.Header
	body   []byte

	// hasRandomID reports whether id was generated for this run.
	hasRandomID bool
	// replacedID is the ID that the user's payload had, or "" if it had none or the same.
	replacedID string
}

// eventType returns the event's type if its provider sends that in a header, or "".
func (e event) eventType() string {
	return cmp.Or(e.header.Get("X-Github-Event"), e.header.Get("X-Gitlab-Event"), e.header.Get("X-Shopify-Topic"))
}

// newEvent returns the event with the given ID, or with a random ID if id is empty. A payload that is not nil replaces
// the sample body. The same ID always produces the same event.
func (t eventTemplate) newEvent(id string, payload []byte) (event, error) {
	e := event{
		id:          cmp.Or(id, newID()),
		header:      http.Header{"Content-Type": {"application/json"}},
		hasRandomID: id == "",
	}
	placeholders := newPlaceholders(e.id)
	if t.idHeader != "" {
		e.header.Set(t.idHeader, e.id)
	}
	for name, value := range t.header {
		e.header.Set(name, placeholders.Replace(value))
	}
	var err error
	switch {
	case payload == nil:
		e.body = []byte(placeholders.Replace(t.body))
	case e.header.Get("Content-Type") == formContentType:
		e.body, err = jsonfile.StripBOM(payload)
	case t.idField == "":
		e.body, err = jsonfile.Clean(payload)
	default:
		e.body, e.replacedID, err = t.withID(payload, e.id)
	}
	return e, err
}

// newPlaceholders returns the replacer that fills in a template for an event ID.
func newPlaceholders(id string) *strings.Replacer {
	number := fmt.Sprint(crc32.ChecksumIEEE([]byte(id)))
	needsEscaping := !eventIDPattern.MatchString(id) // It came from --header, as in Idempotency-Key: "k1".
	if needsEscaping {
		id = number
	}
	return strings.NewReplacer("ID", id, "NUMBER", number)
}

// withID returns a payload with id in its ID field, and the ID that it replaced, if any. A payload that already has
// this ID keeps its formatting, so that its digest matches that of the provider's own delivery.
func (t eventTemplate) withID(payload []byte, id string) (body []byte, replacedID string, err error) {
	object, err := t.parseObject(payload)
	if err != nil {
		return nil, "", err
	}
	if object.id == id {
		return object.text, "", nil
	}
	object.fields[t.idField] = json.RawMessage(`"` + id + `"`)
	body, err = json.Marshal(object.fields)
	return body, object.id, err
}

// idOf returns the event ID in a payload.
func (t eventTemplate) idOf(payload []byte) (string, error) {
	object, err := t.parseObject(payload)
	if err != nil {
		return "", err
	}
	if object.id == "" {
		return "", fmt.Errorf("the payload has no event ID in its top-level field %q: add one, or omit --keep-id", t.idField)
	}
	return object.id, nil
}

// payloadObject is a payload that is a JSON object.
type payloadObject struct {
	text   []byte
	fields map[string]json.RawMessage
	// id is the string or number in the ID field, or "" if there is none.
	id string
}

func (t eventTemplate) parseObject(payload []byte) (payloadObject, error) {
	text, err := jsonfile.Clean(payload)
	if err != nil {
		return payloadObject{}, err
	}
	if err := jsonfile.RequireObject(text); err != nil {
		return payloadObject{}, fmt.Errorf("%w: provide one event, with its ID in the field %q", err, t.idField)
	}
	object := payloadObject{text: text}
	if err := json.Unmarshal(text, &object.fields); err != nil {
		return payloadObject{}, err
	}
	rawID := object.fields[t.idField]
	var number json.Number
	if json.Unmarshal(rawID, &object.id) != nil && json.Unmarshal(rawID, &number) == nil {
		object.id = number.String()
	}
	return object, nil
}

// newID returns a random ID in UUID format, which most providers use, so that it fits a uuid column.
func newID() string {
	var id [16]byte
	_, _ = rand.Read(id[:]) // It never fails.
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}
