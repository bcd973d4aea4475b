//go:build no_ordering && !no_inbox

package main

import (
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func withOrderingKey(message inbox.Message) inbox.Message { return message }

func newSender() webhook.Sender { return webhook.GitHub(webhookSecret) }
