//go:build exhaustive

package main

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// For each provider, package webhook accepts the command's signatures. Each run sends a new event, which is processed
// once.
func TestDeliverToEachSender(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	type effect struct{ Event string }
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&effect{}); err != nil {
		t.Fatal(err)
	}
	endpoints := http.NewServeMux()
	server := httptest.NewServer(endpoints)
	defer server.Close()
	senders := map[string]webhook.Sender{
		"stripe":   webhook.Stripe(secret),
		"github":   webhook.GitHub(secret),
		"shopify":  webhook.Shopify(secret),
		"slack":    webhook.Slack(secret),
		"standard": webhook.StandardWebhooks("standard", secret),
		"svix":     webhook.StandardWebhooks("svix", secret),
		"gitlab":   webhook.GitLab(secret),
		"paddle":   webhook.Paddle(secret),
		"square":   webhook.Square("https://example.com/square", secret),
		"twilio":   webhook.Twilio("https://example.com/twilio", secret),
	}
	for name, sender := range senders {
		endpoints.Handle("/"+name, webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error {
			return tx.Create(&effect{Event: event.Source}).Error
		}))
	}
	owner := func(r *http.Request) string { return strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ") }
	endpoints.Handle("/api", webhook.IdempotencyKey(db, owner)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = db.WithContext(r.Context()).Create(&effect{Event: "api"})
		http.Error(w, "no such order", http.StatusNotFound) // This response is stored and replayed.
	})))
	file := payloadFile(t, `{"id": "evt_1", "n": 9007199254740993}`)
	for name := range eventTemplates {
		effects := func() (count int64) {
			db.Model(&effect{}).Where("event = ?", name).Count(&count)
			return count
		}
		signedURL := "https://example.com/" + name
		for n, flags := range [][]string{{"--times", "9"}, {"--body", file, "-H", "Content-Type: application/json"}, {"--id", "evt_2", "--yes"}} {
			out := deliverTo(t, 0, server.URL+"/"+name, append(flags, "--sender", name, "--secret", secret, "--signed-url", signedURL)...)
			if !strings.Contains(out, "PASSED: 1 first response and ") || effects() != int64(n+1) {
				t.Errorf("%s %q: got %d effects, want %d\n%s", name, flags, effects(), n+1, out)
			}
		}
		out := deliverTo(t, 0, server.URL+"/"+name, "--id", "evt_2", "--yes", "--sender", name, "--secret", secret, "--signed-url", signedURL)
		if !strings.Contains(out, "processed before this run") || effects() != 3 {
			t.Errorf("%s: got %d effects, want 3\n%s", name, effects(), out)
		}
	}
}
