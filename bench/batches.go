package main

import (
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// batches compares the time per event in a batch with a transaction per event, and with a bulk insert without keys.
func (b *bench) batches() (*table, error) {
	t := &table{Title: "An event in a batch", Columns: []string{"bare GORM transaction, ms", "in a batch ÷ bare", "in a batch ÷ in bulk without keys"}}
	return t, b.forEachSetting([]setting{{connections: 1, delay: 0}, {connections: 1, delay: 500 * time.Microsecond}}, func(d *database, c *clients, s setting) error {
		for _, size := range []int{10, 100, 500} {
			inBatches := func(deliver func([]idempotency.Event) error) variant {
				return func() (float64, error) {
					var began time.Time
					for n := range 500 / size {
						events := make([]idempotency.Event, size)
						for i, id := range d.newEvents(size) {
							events[i] = idempotency.Event{ID: id, Body: payload}
						}
						if n == 0 {
							began = time.Now()
						}
						if err := deliver(events); err != nil {
							return 0, err
						}
					}
					return milliseconds(began) / 500, nil
				}
			}
			took, err := b.compare(
				func() (float64, error) { return meanLatency(1, d.newEvents(b.deliveries), bare(c.gorm)) },
				inBatches(func(events []idempotency.Event) error {
					return c.gorm.Transaction(func(tx *gorm.DB) error { return placeOrders(tx, events) })
				}),
				inBatches(func(events []idempotency.Event) error {
					_, err := idempotency.DoBatch(c.gorm, source, events, placeOrders)
					return err
				}),
			)
			if err != nil {
				return err
			}
			t.add(fmt.Sprintf("%d events, %v", size, s), spreadOf(took[0]), ratio(took[2], took[0]), ratio(took[2], took[1]))
		}
		return nil
	})
}

func placeOrders(tx *gorm.DB, events []idempotency.Event) error {
	orders := make([]order, len(events))
	for i, event := range events {
		orders[i].Event = event.ID
	}
	return tx.Create(&orders).Error
}
