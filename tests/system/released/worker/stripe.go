//go:build !no_inbox

package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// useStripe serves Stripe's preset with a secret. The actions "handle" and "store" deliver events to webhook.Handler or to the
// inbox, and print their statuses. The action "run" processes the inbox.
func useStripe(ctx context.Context, db *gorm.DB, action, secret string, ids []string) error {
	in, err := inbox.New(db, inbox.Config{MaxAttempts: 1})
	if err != nil {
		return err
	}
	handle := func(tx *gorm.DB, event webhook.Event) error { return recordEffect(tx, event.ID) }
	endpoints := map[string]http.Handler{
		"handle": webhook.Handler(db, webhook.Stripe(secret), handle),
		"store":  in.Webhook(webhook.Stripe(secret), handle),
	}
	if action == "run" {
		return in.RunOnce(ctx)
	}
	for _, id := range ids {
		body := fmt.Sprintf(`{"id": %q}`, id)
		now := time.Now().Unix()
		signature := hmac.New(sha256.New, []byte(secret))
		fmt.Fprintf(signature, "%d.%s", now, body)
		request := httptest.NewRequest(http.MethodPost, "/stripe", strings.NewReader(body))
		request.Header.Set("Stripe-Signature", fmt.Sprintf("t=%d,v1=%x", now, signature.Sum(nil)))
		response := httptest.NewRecorder()
		endpoints[action].ServeHTTP(response, request)
		fmt.Fprintln(os.Stdout, response.Code)
	}
	return nil
}
