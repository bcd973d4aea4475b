package main

import (
	"encoding/json"
	"fmt"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill/message"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
)

// consumeBatch places the orders of a batch of messages with a single INSERT. A bad message does not block the others.
func consumeBatch(db *gorm.DB, messages []*message.Message) {
	events := make([]idempotency.Event, len(messages))
	for i, m := range messages {
		events[i] = idempotency.Event{ID: m.UUID, Body: m.Payload}
	}
	results, err := idempotency.DoBatch(db, "imports", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		orders := make([]shop.Order, len(fresh))
		for i, event := range fresh {
			if err := json.Unmarshal(event.Body, &orders[i]); err != nil {
				return err
			}
		}
		return tx.CreateInBatches(&orders, 1000).Error
	})
	if err != nil {
		slog.Warn("consume a batch", "error", err)
	}
	for i, m := range messages {
		switch err := results[i].Err; {
		case err == nil:
			m.Ack() // It was processed, by this delivery or an earlier one.
		case idempotency.Retryable(err):
			m.Nack() // Limit the number of redeliveries.
		default:
			slog.Error("a dead letter", "message", m.UUID, "error", err) // This needs manual attention.
			m.Ack()
		}
	}
}

// imports returns n sample messages.
func imports(n int) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = message.NewMessage(fmt.Sprint("import-", i), fmt.Appendf(nil, `{"customer": "%d", "article": "tea", "quantity": 2}`, i))
	}
	return messages
}
