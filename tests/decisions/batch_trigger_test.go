package decisions

import (
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// SQLite reports a trigger's unique violation like a duplicate key, for the whole INSERT of a batch.
func TestKeyRejectedByTriggerDoesNotBlockItsBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE TABLE audit (event_id text UNIQUE)")
		fixture.MustExec(t, db, "INSERT INTO audit VALUES ('b')")
		fixture.MustExec(t, db, "CREATE TRIGGER audit_keys AFTER INSERT ON idempotency_keys BEGIN INSERT INTO audit VALUES (NEW.event_id); END")

		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "b", "c"), fixture.PlaceOrders, idempotency.WithWait(0))
		fixture.RequireError(t, err, idempotency.ErrInFlight)
		requireAppliedInOrder(t, db, fixture.EventsOf("a", "c"))
	}, testdb.SQLite)
}
