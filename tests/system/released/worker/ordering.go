//go:build !no_ordering

package main

import (
	"strings"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func withOrderingKey(message inbox.Message) inbox.Message {
	message.OrderingKey = orderingKey(message.ID)
	return message
}

func newSender() webhook.Sender {
	sender := webhook.GitHub(webhookSecret)
	sender.OrderingKey = func(event webhook.Event) (string, error) { return orderingKey(event.ProviderID), nil }
	return sender
}

// orderingKey derives a key from an ID of the form ENTITY/NAME. Any other ID has none.
func orderingKey(id string) string {
	entity, _, hasEntity := strings.Cut(id, "/")
	if !hasEntity {
		return ""
	}
	return entity + " Größe 🎉" // The versions must agree on case and encoding.
}
