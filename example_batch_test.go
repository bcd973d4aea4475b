package idempotency_test

import (
	"context"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// Each event has its own result, so a consumer can acknowledge messages individually.
func ExampleDoBatch() {
	gormDB, done := openDB()
	defer done()
	events := []idempotency.Event{{ID: "A-1"}, {ID: "bad"}, {ID: "A-2"}, {ID: "A-1"}}

	results, err := idempotency.DoBatch(gormDB, "shop", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		orders := make([]Order, len(fresh))
		for i, event := range fresh {
			if event.ID == "bad" {
				return errors.New("invalid order")
			}
			orders[i].ID = event.ID
		}
		return tx.CreateInBatches(&orders, 1000).Error
	})
	for i, event := range events {
		fmt.Println(event.ID, "replayed:", results[i].Replayed, "error:", results[i].Err)
	}
	fmt.Println(err)
	// Output:
	// A-1 replayed: false error: <nil>
	// bad replayed: false error: invalid order
	// A-2 replayed: false error: <nil>
	// A-1 replayed: true error: <nil>
	// idempotency: 1 of 4 events failed: invalid order
}

// The bank is called outside the transaction, and called again if the handler fails. The key lets the bank deduplicate
// the charge.
func ExampleWithBefore() {
	gormDB, done := openDB()
	defer done()
	db := idempotency.Wrap(gormDB)
	charges := make(map[string]int)

	for _, failure := range []error{errors.New("no connection"), nil, nil} {
		var total int
		_, err := db.Idempotent("shop", "evt_1", nil, func(tx *gorm.DB) error {
			return errors.Join(tx.Create(&Order{ID: "A-1", Total: total}).Error, failure)
		}, idempotency.WithBefore(func(_ context.Context, key string) error {
			fmt.Println("calling the bank")
			charges[key] = 42
			total = charges[key]
			return nil
		}))
		fmt.Println("error:", err, "charges:", len(charges))
	}
	// Output:
	// calling the bank
	// error: no connection charges: 1
	// calling the bank
	// error: <nil> charges: 1
	// error: <nil> charges: 1
}
