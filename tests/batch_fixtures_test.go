package tests

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// eventsOf returns one event per argument, which has the form "id" or "id:body".
func eventsOf(ids ...string) []idempotency.Event {
	events := make([]idempotency.Event, len(ids))
	for i, id := range ids {
		id, body, _ := strings.Cut(id, ":")
		events[i] = idempotency.Event{ID: id, Body: []byte(body)}
	}
	return events
}

func numberedEvents(n int) []idempotency.Event {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = fmt.Sprintf("e%04d", i)
	}
	return eventsOf(ids...)
}

// descendingEvents returns events whose input order is the reverse of their ID order.
func descendingEvents(n int) []idempotency.Event {
	events := numberedEvents(n)
	slices.Reverse(events)
	return events
}

func containsEvent(events []idempotency.Event, wanted idempotency.Event) bool {
	return slices.ContainsFunc(events, func(event idempotency.Event) bool { return event.ID == wanted.ID })
}

// placeOrders is a batch handler that inserts one order per event.
func placeOrders(tx *gorm.DB, fresh []idempotency.Event) error {
	orders := make([]order, len(fresh))
	for i, event := range fresh {
		orders[i].Event = event.ID
	}
	return tx.CreateInBatches(orders, 1000).Error
}

// holdBatchKey puts a key in flight. With a single writer, an open transaction would block the whole batch, so the key
// is an incomplete row there. finish completes the delivery.
func holdBatchKey(t *testing.T, db *gorm.DB, id string) (finish func()) {
	t.Helper()
	if testdb.Of(t).Has(testdb.RowLocks) {
		holder := holdKey(t, db, "s", id, nil)
		return func() { holder.release(nil) }
	}
	_, err := idempotency.Do(db, "s", id, nil, func(*gorm.DB) error { return nil })
	requireNoError(t, err)
	requireNoError(t, db.Exec("UPDATE idempotency_keys SET completed_at = NULL WHERE event_id = ?", id).Error)
	return func() {
		requireNoError(t, db.Exec("UPDATE idempotency_keys SET completed_at = claimed_at WHERE event_id = ?", id).Error)
	}
}

// batchConflict returns a function that fails with the driver's error for a deadlock, or on SQLite for a busy database.
func batchConflict(t *testing.T) func(*gorm.DB) error {
	t.Helper()
	switch database := testdb.Of(t); {
	case database.Has(testdb.PostgreSQL):
		return func(tx *gorm.DB) error { return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error }
	case database.Has(testdb.MySQL):
		return func(tx *gorm.DB) error { return tx.Exec("SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213").Error }
	}
	db := openDB(t, dbOptions{})
	writer := db.Begin()
	defer writer.Rollback()
	requireNoError(t, insertOrder(writer, "writer"))
	busy := db.Exec("PRAGMA busy_timeout = 0; DELETE FROM orders").Error
	return func(*gorm.DB) error { return busy }
}

// batchOutcomes describes the results of a batch with one word per event.
func batchOutcomes(results []idempotency.BatchResult) string {
	outcomes := make([]string, len(results))
	for i, result := range results {
		switch err := result.Err; {
		case errors.Is(err, idempotency.ErrInFlight):
			outcomes[i] = "held"
		case errors.Is(err, idempotency.ErrDigestMismatch):
			outcomes[i] = "mismatch"
		case errors.Is(err, idempotency.ErrInvalidKey):
			outcomes[i] = "invalid"
		case errors.Is(err, idempotency.ErrReentrant):
			outcomes[i] = "reentrant"
		case errors.Is(err, idempotency.ErrPostponed):
			outcomes[i] = "postponed"
		case err != nil:
			outcomes[i] = "failed"
		case result.Replayed:
			outcomes[i] = "replayed"
		default:
			outcomes[i] = "new"
		}
	}
	return strings.Join(outcomes, " ")
}

func assertOutcomes(t testing.TB, results []idempotency.BatchResult, want string) {
	t.Helper()
	if got := batchOutcomes(results); got != want {
		t.Errorf("got outcomes %q, want %q", got, want)
	}
}

// appliedEvents returns the event IDs of the orders, oldest first.
func appliedEvents(t testing.TB, db *gorm.DB) []string {
	t.Helper()
	var ids []string
	requireNoError(t, db.Raw("SELECT event FROM orders ORDER BY id").Scan(&ids).Error)
	return ids
}

// assertAppliedOnce checks that each of the events has exactly one order, and that there are no other orders.
func assertAppliedOnce(t testing.TB, db *gorm.DB, events []idempotency.Event) {
	t.Helper()
	applied := appliedEvents(t, db)
	slices.Sort(applied)
	got := strings.Join(applied, " ")
	ids := make([]string, len(events))
	for i, event := range events {
		ids[i] = event.ID
	}
	slices.Sort(ids)
	if want := strings.Join(slices.Compact(ids), " "); got != want {
		t.Errorf("got orders %q, want %q", got, want)
	}
}

func requireAppliedInOrder(t testing.TB, db *gorm.DB, want []idempotency.Event) {
	t.Helper()
	got := appliedEvents(t, db)
	if len(got) != len(want) {
		t.Fatalf("got %d orders, want %d", len(got), len(want))
	}
	for i, event := range want {
		if got[i] != event.ID {
			t.Fatalf("position %d: got event %s, want %s", i, got[i], event.ID)
		}
	}
}
