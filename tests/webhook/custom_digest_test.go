package webhook_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// itemDigest compares one field of a JSON body.
var itemDigest = idempotency.Digest{Name: "item", Sum: func(body []byte) [32]byte {
	var order struct {
		Item string `json:"item"`
	}
	_ = json.Unmarshal(body, &order)
	return sha256.Sum256([]byte(order.Item))
}}

func TestQueryIsComparedWithACustomDigest(t *testing.T) {
	t.Parallel()
	configs := []idempotency.Config{
		{Digest: itemDigest},
		{Digest: itemDigest.WithQuery()},
		{Sources: map[string]idempotency.SourceConfig{"http": {Digest: itemDigest}}},
	}
	testdb.Each(t, func(t *testing.T) {
		for i, config := range configs {
			handler := webhook.IdempotencyKey(openWith(t, config), sameOwner)(doNothing)
			for _, c := range []struct {
				target, body string
				want         int
			}{
				{target: "/?amount=5", body: `{"item":"a"}`, want: http.StatusOK},
				{target: "/?amount=5", body: `{"item":"a","attempt":2}`, want: http.StatusOK},
				{target: "/?amount=500", body: `{"item":"a"}`, want: http.StatusUnprocessableEntity},
				{target: "/?amount=5", body: `{"item":"b"}`, want: http.StatusUnprocessableEntity},
			} {
				if w := send(handler, http.MethodPost, c.target, c.body, "Idempotency-Key", "1"); w.Code != c.want {
					t.Errorf("config %d, %s %s: got status %d, want %d", i, c.target, c.body, w.Code, c.want)
				}
			}
		}
	})
}

// Version 0.17.0 passed the whole payload to a custom digest.
func TestKeyWithADigestOfTheWholePayloadIsReplayed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWith(t, idempotency.Config{Digest: itemDigest})
		storeKey(t, db, "http", `POST / "me" 1`, "amount=5\n"+`{"item":"a"}`)
		w := send(webhook.IdempotencyKey(db, sameOwner)(doNothing), http.MethodPost, "/?amount=5", `{"item":"a"}`, "Idempotency-Key", "1")
		if w.Header().Get("Idempotent-Replayed") != "true" {
			t.Errorf("got status %d with %q, want a replay", w.Code, w.Body)
		}
	})
}

func TestEventInTheQueryIsComparedWithACustomDigest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWith(t, idempotency.Config{Sources: map[string]idempotency.SourceConfig{"configured": {Digest: itemDigest}}})
		for source, opts := range map[string][]idempotency.Option{"configured": nil, "option": {idempotency.WithDigest(itemDigest)}} {
			sender := webhook.Sender{Source: source, RequestID: webhook.QueryID("id"), Verify: acceptAll}
			handler := webhook.Handler(db, sender, func(*gorm.DB, webhook.Event) error { return nil }, opts...)
			first := send(handler, http.MethodGet, "/?id=1&amount=5", "")
			second := send(handler, http.MethodGet, "/?id=1&amount=500", "")
			if first.Code != http.StatusOK || second.Code != http.StatusUnprocessableEntity {
				t.Errorf("%s: got the statuses %d and %d, want 200 and 422", source, first.Code, second.Code)
			}
		}
	})
}

func TestEventIDRequiresAVerifier(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		got := fmt.Sprint(recovered(func() { webhook.EventID(db, webhook.Sender{Source: "bank", ID: webhook.FieldID("id")}) }))
		if !strings.Contains(got, "Sender.Verify is nil") {
			t.Errorf("got the panic %q, want one about the verifier", got)
		}
	})
}
