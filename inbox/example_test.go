package inbox_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http/httptest"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Shopify delivers an event twice. The endpoint acknowledges both deliveries, and a worker then processes the event once.
func ExampleInbox_Webhook() {
	const secret = "shpss_1"
	_, in, done := openInbox()
	defer done()

	endpoint := in.Webhook(webhook.Shopify(secret), func(tx *gorm.DB, event webhook.Event) error {
		var sent struct{ ID int64 }
		if err := event.Decode(&sent); err != nil {
			return err
		}
		fmt.Println("storing order", sent.ID)
		return tx.Create(&Order{ID: sent.ID, Status: "paid"}).Error
	})

	for range 2 {
		response := httptest.NewRecorder()
		endpoint.ServeHTTP(response, gormtest.Shopify(1).Request(secret))
		fmt.Println(response.Code)
	}
	check(in.RunOnce(context.Background())) // A server calls Run instead.
	// Output:
	// 200
	// 200
	// storing order 4500000000001
}

// Each change of an order commits together with a message. The ordering key keeps the messages of one order in sequence.
func ExampleInbox_Add() {
	gormDB, in, done := openInbox()
	defer done()

	setStatus := func(order *Order, status string) error {
		return gormDB.Transaction(func(tx *gorm.DB) error {
			// The update comes first: its row lock decides the order of concurrent transactions.
			if err := tx.Model(order).Update("status", status).Error; err != nil {
				return err
			}
			entity := fmt.Sprint("order-", order.ID)
			return in.Add(tx, inbox.Message{
				Source:      "order-status",
				ID:          entity + "/" + rand.Text(),
				OrderingKey: entity,
				Body:        []byte(status),
			})
		})
	}
	in.Handle("order-status", func(_ *gorm.DB, message inbox.Message) error {
		fmt.Printf("%s is %s\n", message.OrderingKey, message.Body)
		return nil
	})

	order := Order{ID: 1234}
	check(gormDB.Create(&order).Error)
	check(setStatus(&order, "paid"))
	check(setStatus(&order, "shipped"))
	check(in.RunOnce(context.Background())) // A server calls Run instead.
	// Output:
	// order-1234 is paid
	// order-1234 is shipped
}

// A worker sends a receipt outside any transaction, and then stores the ID that the email service has returned.
func ExampleInbox_HandleExternal() {
	gormDB, in, done := openInbox()
	defer done()

	// This stands for your email client. It sends key as the idempotency key, so that the service recognizes a retry.
	sendReceipt := func(ctx context.Context, key, orderID string) (string, error) { return "mail_1", nil }

	in.HandleExternal("receipt", func(ctx context.Context, key string, message inbox.Message) (func(*gorm.DB) error, error) {
		orderID := string(message.Body)
		receiptID, err := sendReceipt(ctx, key, orderID)
		if err != nil {
			return nil, err // The message is retried with the same key.
		}
		return func(tx *gorm.DB) error {
			return tx.Model(&Order{}).Where("id = ?", orderID).Update("receipt_id", receiptID).Error
		}, nil
	})

	order := Order{ID: 1234}
	check(gormDB.Transaction(func(tx *gorm.DB) error {
		if err := tx.Create(&order).Error; err != nil {
			return err
		}
		return in.Add(tx, inbox.Message{Source: "receipt", ID: "order-1234/evt_1", Body: []byte("1234")})
	}))
	check(in.RunOnce(context.Background())) // A server calls Run instead.
	check(gormDB.First(&order).Error)
	fmt.Println(order.ReceiptID)
	// Output: mail_1
}
