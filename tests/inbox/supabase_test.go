package inbox_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/signing"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// supabaseSender follows the godoc of webhook.StandardWebhooks.
func supabaseSender(secret string) webhook.Sender {
	sender := webhook.StandardWebhooks("supabase", secret)
	sender.ID = webhook.FieldID("/metadata/uuid")
	return sender
}

// supabaseRequest returns one attempt of an Auth hook, which has its own Webhook-Id, and a signature for each secret.
func supabaseRequest(t *testing.T, id string, secrets ...string) *http.Request {
	t.Helper()
	body := fmt.Sprintf(`{"metadata":{"uuid":%q}}`, id)
	now := time.Now()
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	r.Header.Set("Webhook-Id", fmt.Sprint(now.UnixNano()))
	var signatures []string
	for _, secret := range secrets {
		requireNoError(t, signing.Sign(r, "standard", secret, []byte(body), now))
		signatures = append(signatures, r.Header.Get("Webhook-Signature"))
	}
	r.Header.Set("Webhook-Signature", strings.Join(signatures, ", "))
	return r
}

func TestSupabaseGetsJSONFromEveryEndpoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		sender := supabaseSender(secret)
		store := func(tx *gorm.DB, event webhook.Event) error { return createOrder(tx, event.ID) }
		for name, endpoint := range map[string]http.Handler{
			"inbox":   a.Webhook(sender, store),
			"Handler": webhook.Handler(a.db, sender, store),
			"skip":    webhook.Handler(a.db, sender, func(*gorm.DB, webhook.Event) error { return idempotency.ErrSkip }),
			"EventID": webhook.EventID(a.db, sender)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})),
			"Accept":  webhook.Accept(a.db, sender, func(context.Context, webhook.Event) error { return nil }),
		} {
			for range 2 {
				w := serve(endpoint, supabaseRequest(t, name, secret))
				if got := fmt.Sprintf("%d %s %s", w.Code, w.Header().Get("Content-Type"), w.Body); got != "200 application/json {}" {
					t.Errorf("%s: got %q, want an empty JSON object", name, got)
				}
			}
		}
		a.drain()
		a.requireOrders("Handler", "inbox")
	})
}

func TestSupabaseGetsTheResponseOfAHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		endpoint := webhook.Handler(a.db, supabaseSender(secret), func(tx *gorm.DB, _ webhook.Event) error {
			return idempotency.Respond(tx, http.StatusOK, map[string]string{"decision": "reject"})
		})
		for range 2 {
			requireContains(t, serve(endpoint, supabaseRequest(t, "1", secret)).Body.String(), `{"decision":"reject"}`)
		}
	})
}

func TestEachSignatureOfSupabaseVerifies(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		secrets := []string{secretNamed("a"), secretNamed("b"), secretNamed("c")}
		for i, secret := range secrets {
			id := fmt.Sprint(i)
			requireEqual(t, "settled with secret "+id, enter(a, supabaseSender(secret), supabaseRequest(t, id, secrets...), id), true)
		}
		requireEqual(t, "orders", a.count("orders"), 3)
	})
}
