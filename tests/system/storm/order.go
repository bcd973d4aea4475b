//go:build unix

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const orderedSource = "ordered"

// update is the row that an ordered event writes. The versions of one entity must be applied in ascending order.
type update struct {
	Event   string
	Entity  string
	Version int
}

// deliverOrdered delivers a batch of updates to three new entities, with random event IDs. A short batch contains a
// malformed event, which makes DoBatch bisect it. A long batch is split into two chunks.
func (a *application) deliverOrdered() {
	size := 8
	malformed := rand.IntN(size)
	if rand.IntN(20) == 0 {
		size += store.MaxBatch
		malformed = -1
	}
	batchID := rand.Uint64()
	events := make([]idempotency.Event, size)
	updates := make(map[string]update, size)
	for i := range events {
		id := fmt.Sprint(orderedSource, "-", rand.Uint64())
		events[i].ID = id
		updates[id] = update{Event: id, Entity: fmt.Sprint(batchID, "-", i%3), Version: i}
	}
	if a.bug == "batch sorted by ID" {
		slices.SortFunc(events, func(x, y idempotency.Event) int { return strings.Compare(x.ID, y.ID) })
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_, _ = idempotency.DoBatch(a.db.WithContext(ctx), orderedSource, events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		rows := make([]update, len(fresh))
		for i, event := range fresh {
			rows[i] = updates[event.ID]
			if rows[i].Version == malformed {
				return errors.New("malformed event")
			}
		}
		if terminate := a.database.handlerFaults["session terminated"]; terminate != nil && rand.IntN(10) == 0 {
			_ = terminate(tx)
		}
		return tx.Create(rows).Error
	})
}

// reportOrdered reports the events whose order is guaranteed: those that did not wait for a concurrent duplicate.
func reportOrdered(_ context.Context, o idempotency.Observation) {
	if o.Source == orderedSource && o.Kind == idempotency.Executed && o.Waited == 0 {
		sendReport(orderedReport, o.EventID)
	}
}

// checkOrder verifies that the reported events were applied, in input order within each entity.
func (s *storm) checkOrder(db *gorm.DB) error {
	var applied []update
	if err := db.Raw(`SELECT event, entity, version FROM updates ORDER BY id`).Scan(&applied).Error; err != nil {
		return err
	}
	expected := setOf(s.ordered)
	latest := map[string]int{}
	for _, u := range applied {
		if !expected[u.Event] {
			continue
		}
		delete(expected, u.Event)
		if u.Version < latest[u.Entity] {
			s.violated("entity %s: version %d was applied after version %d", u.Entity, u.Version, latest[u.Entity])
		}
		latest[u.Entity] = u.Version
	}
	for event := range expected {
		s.violated("%s: reported as processed, but its update is missing", event)
	}
	return nil
}
