package main

import (
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// batches compares the time per event in batches of different sizes with that of single deliveries, on PostgreSQL.
func (b *bench) batches() (*table, error) {
	sizes := []int{10, 100, 500}
	t := &table{Title: "Time per event, by batch size", Columns: []string{"single delivery, ms"}}
	for _, size := range sizes {
		t.Columns = append(t.Columns, fmt.Sprintf("batch of %d ÷ single", size))
	}
	for _, c := range []condition{local, network} {
		err := b.forEachSetting([]setting{{connections: 1, delay: c.delay}}, func(d *database, clients *clients, _ setting) error {
			l := library{db: clients.gorm}
			variants := []variant{func() (float64, error) { return meanLatency(1, d.newEvents(b.perRound(c)), l.withoutResponse) }}
			for _, size := range sizes {
				variants = append(variants, func() (float64, error) {
					took, err := meanBatchLatency(&d.orderCounter, max(1, b.batchEvents/size), size, l)
					return took / float64(size), err
				})
			}
			took, err := b.compare(variants...)
			if err != nil {
				return err
			}
			cells := []spread{spreadOf(took[0])}
			for _, batched := range took[1:] {
				cells = append(cells, ratio(batched, took[0]))
			}
			t.add(c.name, cells...)
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return t, nil
}

// meanBatchLatency delivers count batches of size new events, and returns the mean time per batch in milliseconds.
func meanBatchLatency(e *orderCounter, count, size int, a approach) (float64, error) {
	batches := make([][]idempotency.Event, count)
	for i := range batches {
		batches[i] = e.newBatch(size)
	}
	began := time.Now()
	for _, batch := range batches {
		if err := a.batch(batch); err != nil {
			return 0, err
		}
	}
	return milliseconds(began) / float64(count), nil
}

func placeOrders(tx *gorm.DB, events []idempotency.Event) error {
	orders := make([]order, len(events))
	for i, event := range events {
		orders[i].Event = event.ID
	}
	return tx.Create(&orders).Error
}
