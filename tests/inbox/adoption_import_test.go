package inbox_test

import (
	"fmt"
	"strings"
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
			requireNoError(t, importIDs(t.Context(), a.db, "stripe", ids))
		}
		for _, endpoint := range endpoints {
			for _, id := range ids {
				a.processStripeEvent(endpoint, id)
			}
		}
		a.requireOrders("processed")
		a.requireEmpty()
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
		a.requireLogged(`unknown digest "imported"`, 1)
	})
}

func TestImportedIDsMatchLongerKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		requireNoError(t, importIDs(t.Context(), a.db, "github", []string{"old"}))
		requireNoError(t, importIDs(t.Context(), a.db, "slack", []string{"old"}))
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

func TestImportedDigestCanBeRegistered(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		sources := map[string]idempotency.SourceConfig{"imported": {Digest: anyPayload}}
		a := newApp(t, setup{plugin: idempotency.Config{Sources: sources}})
		requireNoError(t, importIDs(t.Context(), a.db, jobs, []string{"old"}))
		value, _, err := idempotency.DoValue(a.db, jobs, "old", []byte("body"), func(*gorm.DB) (int, error) { return 1, nil })
		requireNoError(t, err)
		requireEqual(t, "value", value, 0)
		a.requireLogged("unknown digest", 0)
	})
}

func TestImportStopsAtAnInvalidID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for _, invalid := range []string{"", "line\n", "\xff", strings.Repeat("x", 1025)} {
			requireError(t, importIDs(t.Context(), a.db, jobs, []string{"old", invalid}), idempotency.ErrInvalidKey)
		}
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
	})
}

// Such an ID is valid, but its key would not match the event's.
func TestImportStopsAtAPaddedID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for _, padded := range []string{"old  ", " old"} {
			requireError(t, importIDs(t.Context(), a.db, jobs, []string{padded}), idempotency.ErrInvalidKey)
		}
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
		requireNoError(t, importIDs(t.Context(), a.db, jobs, []string{"tenant old"}))
	})
}
