package idempotency_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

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

// The second record of a partition is malformed. The consumer dead-letters it before the third is processed.
func ExampleWithStrictOrder() {
	gormDB, done := openDB()
	defer done()

	placeOrders := func(tx *gorm.DB, fresh []idempotency.Event) error {
		orders := make([]Order, len(fresh))
		for i, event := range fresh {
			if err := json.Unmarshal(event.Body, &orders[i]); err != nil {
				return idempotency.Permanent(err)
			}
		}
		return tx.Create(&orders).Error
	}
	events := []idempotency.Event{
		{ID: "evt_1", Body: []byte(`{"id":"A-1"}`)},
		{ID: "evt_2", Body: []byte(`{"id":`)},
		{ID: "evt_3", Body: []byte(`{"id":"A-3"}`)},
	}

	const maxAttempts = 5
	attempts := 0 // of the first remaining event
	for len(events) > 0 {
		results, _ := idempotency.DoBatch(gormDB, "orders", events, placeOrders, idempotency.WithStrictOrder())
		for _, result := range results {
			decision := idempotency.Decide(result.Err)
			if decision == idempotency.Retry {
				attempts++
			}
			if decision == idempotency.DeadLetter || attempts == maxAttempts {
				fmt.Println("dead-letter", events[0].ID) // Do not continue until this has succeeded.
			} else if decision != idempotency.Ack {
				time.Sleep(100 * time.Millisecond) // Back off, and then retry from this event.
				break
			}
			fmt.Println("commit the offset of", events[0].ID)
			events = events[1:]
			attempts = 0
		}
	}
	// Output:
	// commit the offset of evt_1
	// dead-letter evt_2
	// commit the offset of evt_2
	// commit the offset of evt_3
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
