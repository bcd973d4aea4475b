//go:build !no_dobatch

package main

import (
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func doBatch(c client, source string, ids []string) (claimed []time.Time, err error) {
	var events []idempotency.Event
	for _, id := range ids {
		events = append(events, idempotency.Event{ID: id, Body: []byte(id)})
	}
	err = c.call(c.db, func(db *gorm.DB) error {
		results, err := idempotency.DoBatch(db, source, events, handleBatch)
		for _, result := range results {
			claimed = append(claimed, result.ClaimedAt)
		}
		return err
	})
	return claimed, err
}

func handleBatch(tx *gorm.DB, fresh []idempotency.Event) error {
	for _, e := range fresh {
		if err := recordEffect(tx, e.ID); err != nil {
			return err
		}
	}
	return nil
}
