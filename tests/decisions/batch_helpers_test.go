package decisions

import (
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// descendingEvents returns events whose input order is the reverse of their ID order.
func descendingEvents(n int) []idempotency.Event {
	events := fixture.NumberedEvents(n)
	slices.Reverse(events)
	return events
}

func containsEvent(events []idempotency.Event, wanted idempotency.Event) bool {
	return slices.ContainsFunc(events, func(event idempotency.Event) bool { return event.ID == wanted.ID })
}

// holdBatchKey puts a key in flight. With a single writer, an open transaction would block the whole batch, so the key
// is an incomplete row there. finish completes the delivery.
func holdBatchKey(t *testing.T, db *gorm.DB, id string) (finish func()) {
	t.Helper()
	if testdb.Of(t).Has(testdb.RowLocks) {
		holder := fixture.HoldKey(t, db, "s", id, nil)
		return func() { holder.Release(nil) }
	}
	_, err := idempotency.Do(db, "s", id, nil, func(*gorm.DB) error { return nil })
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, db.Exec("UPDATE idempotency_keys SET completed_at = NULL WHERE event_id = ?", id).Error)
	return func() {
		fixture.RequireNoError(t, db.Exec("UPDATE idempotency_keys SET completed_at = claimed_at WHERE event_id = ?", id).Error)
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
	db := fixture.OpenDB(t, fixture.DBOptions{})
	writer := db.Begin()
	defer writer.Rollback()
	fixture.RequireNoError(t, fixture.InsertOrder(writer, "writer"))
	busy := db.Exec("PRAGMA busy_timeout = 0; DELETE FROM orders").Error
	return func(*gorm.DB) error { return busy }
}

func requireAppliedInOrder(t testing.TB, db *gorm.DB, want []idempotency.Event) {
	t.Helper()
	got := fixture.AppliedEvents(t, db)
	if len(got) != len(want) {
		t.Fatalf("got %d orders, want %d", len(got), len(want))
	}
	for i, event := range want {
		if got[i] != event.ID {
			t.Fatalf("position %d: got event %s, want %s", i, got[i], event.ID)
		}
	}
}
