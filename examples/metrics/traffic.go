package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http/httptest"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "whsec_example"

// generateTraffic delivers events until ctx is done.
func generateTraffic(ctx context.Context, gormDB *gorm.DB, in *inbox.Inbox) {
	var senders sync.WaitGroup
	senders.Go(func() { sendWebhooks(ctx, gormDB) })
	senders.Go(func() { sendBatches(ctx, gormDB) })
	senders.Go(func() { sendToInbox(ctx, in) })
	senders.Wait()
}

// sendWebhooks sends payments until ctx is done. Most are delivered more than once, some fail at first, and a few have
// a different payload.
func sendWebhooks(ctx context.Context, gormDB *gorm.DB) {
	handler := webhook.Handler(gormDB, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
		time.Sleep(rand.N(20 * time.Millisecond)) // Simulate the handler's work.
		if rand.N(10) == 0 {
			return errors.New("simulated failure")
		}
		return shop.NewService(gormDB).Place(tx.Statement.Context, &shop.Order{Customer: event.ID, Article: "tea", Quantity: 1})
	})
	for event := 0; ctx.Err() == nil; event++ {
		var deliveries sync.WaitGroup
		for range 1 + rand.N(6) {
			deliveries.Go(func() {
				fixture := gormtest.Stripe(event, 1)
				if rand.N(20) == 0 {
					fixture.Body = append(fixture.Body, ' ', '1')
				}
				handler.ServeHTTP(httptest.NewRecorder(), fixture.Request(secret))
			})
		}
		deliveries.Wait() // Otherwise, deliveries would pile up on a slow machine.
		time.Sleep(20 * time.Millisecond)
	}
}

// sendToInbox sends GitHub webhooks to the inbox, and runs its workers, until ctx is done. Some attempts fail and are
// retried, and a few messages become dead letters.
func sendToInbox(ctx context.Context, in *inbox.Inbox) {
	handler := in.Webhook(webhook.GitHub(secret), func(*gorm.DB, webhook.Event) error {
		switch chance := rand.N(100); {
		case chance < 2:
			return idempotency.Permanent(errors.New("simulated bug"))
		case chance < 30:
			return errors.New("simulated failure")
		}
		return nil
	})
	var workers sync.WaitGroup
	workers.Go(func() { _ = in.Run(ctx) })
	for event := 0; ctx.Err() == nil; event++ {
		handler.ServeHTTP(httptest.NewRecorder(), gormtest.GitHub(event).Request(secret))
		time.Sleep(200 * time.Millisecond)
	}
	workers.Wait()
}

// sendBatches delivers ordered batches until ctx is done. In every other batch one event fails, which postpones the
// events after it.
func sendBatches(ctx context.Context, gormDB *gorm.DB) {
	for batch := 0; ctx.Err() == nil; batch++ {
		events := make([]idempotency.Event, 5)
		for i := range events {
			events[i].ID = fmt.Sprintf("%d-%d", batch, i)
		}
		handler := func(_ *gorm.DB, fresh []idempotency.Event) error {
			for _, event := range fresh {
				if batch%2 == 0 && event.ID == events[2].ID {
					return errors.New("simulated failure")
				}
			}
			return nil
		}
		// A real consumer would pass each result to idempotency.Decide.
		_, _ = idempotency.DoBatch(gormDB.WithContext(ctx), "orders", events, handler, idempotency.WithStrictOrder())
		time.Sleep(500 * time.Millisecond)
	}
}
