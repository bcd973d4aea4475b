//go:build !no_dobatch

package main

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// doBatch is the entryPoint that calls DoBatch.
func doBatch(c client, ids []string, handle handler) (outcomes []outcome, err error) {
	var events []idempotency.Event
	for _, id := range ids {
		events = append(events, idempotency.Event{ID: id, Body: []byte(id)})
	}
	handleEach := func(tx *gorm.DB, fresh []idempotency.Event) error {
		for _, e := range fresh {
			if err := handle(tx, e.ID); err != nil {
				return err
			}
		}
		return nil
	}
	err = c.call(c.db, func(db *gorm.DB) error {
		results, err := idempotency.DoBatch(db, queue, events, handleEach, briefWait)
		for _, result := range results {
			outcomes = append(outcomes, outcome{replayed: result.Replayed, claimedAt: result.ClaimedAt})
		}
		return err
	})
	return outcomes, err
}
