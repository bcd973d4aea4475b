package tests

import (
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestHandlerTimeoutFailsOneEventOfBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: withHandlerTimeout})
		events := descendingEvents(3)
		results, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, events[0]) {
				<-tx.Statement.Context.Done()
			}
			return placeOrders(tx, fresh)
		}, idempotency.WithWait(longTimeout))
		requireError(t, err, idempotency.ErrHandlerTimeout)
		assertOutcomes(t, results, "failed new new")
		requireAppliedInOrder(t, db, slices.Delete(events, 0, 1))
	})
}
