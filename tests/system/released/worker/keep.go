//go:build !no_inbox && !no_keep

package main

import "github.com/gorm-idempotency/idempotency/webhook"

func keepingQuery(sender webhook.Sender) webhook.Sender {
	sender.Keep = []string{"?*"}
	return sender
}
