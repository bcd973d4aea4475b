//go:build !no_inbox && no_keep

package main

import "github.com/gorm-idempotency/idempotency/webhook"

// keepingQuery has nothing to do, because the release stores the query by default.
func keepingQuery(sender webhook.Sender) webhook.Sender { return sender }
