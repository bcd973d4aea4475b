package tests

import (
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// SQLite reports a trigger's unique violation like a duplicate key, for the whole INSERT of a batch.
func TestKeyRejectedByTriggerDoesNotBlockItsBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, "CREATE TABLE audit (event_id text UNIQUE)")
		mustExec(t, db, "INSERT INTO audit VALUES ('b')")
		mustExec(t, db, "CREATE TRIGGER audit_keys AFTER INSERT ON idempotency_keys BEGIN INSERT INTO audit VALUES (NEW.event_id); END")

		_, err := idempotency.DoBatch(db, "s", eventsOf("a", "b", "c"), placeOrders, idempotency.WithWait(0))
		requireError(t, err, idempotency.ErrInFlight)
		requireAppliedInOrder(t, db, eventsOf("a", "c"))
	}, testdb.SQLite)
}
