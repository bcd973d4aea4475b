package tests

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// A handler that ends the transaction itself commits or discards its writes without the library's knowledge. The call
// reports an unknown outcome, and the next delivery relies on the state of the database. On MySQL and SQLite the
// library intercepts the call, so the delivery is rolled back instead.
func TestHandlerThatEndsItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		failure := errors.New("handler")
		intercepted := !testdb.Of(t).Has(testdb.PostgreSQL)
		for committed, end := range []func(*gorm.DB) *gorm.DB{(*gorm.DB).Rollback, (*gorm.DB).Commit} {
			for _, responds := range []bool{false, true} {
				for _, returns := range []error{nil, failure} {
					id := fmt.Sprintf("%d %t %v", committed, responds, returns)
					result, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
						requireNoError(t, tx.Create(&order{Event: id}).Error)
						if responds {
							requireNoError(t, idempotency.Respond(tx, 200, nil))
						}
						if err := end(tx).Error; !intercepted {
							requireNoError(t, err)
						}
						return returns
					})
					lostHandlerErr := returns != nil && !errors.Is(err, returns)
					if result != nil || lostHandlerErr {
						t.Errorf("%s: got %+v, %v; want no result and the handler's error, if any", id, result, err)
					}
					if returns == nil && !strings.Contains(fmt.Sprint(err), "return nil or an error instead") {
						t.Errorf("%s: got %v, want the advice to return instead", id, err)
					}
					if intercepted {
						requireUnclassifiedError(t, err)
						assertOrderCount(t, db, id, 0)
						requireProcessed(t, db, id)
						continue
					}
					requireError(t, err, idempotency.ErrOutcomeUnknown)
					assertOrderCount(t, db, id, int64(committed))
					replay, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
					if err != nil || replay.Replayed != (committed == 1) {
						t.Errorf("%s: redelivery: got %+v, %v; want Replayed %t", id, replay, err, committed == 1)
					}
					assertOrderCount(t, db, id, 1)
				}
			}
		}
		requirePoolIdle(t, db)
	})
}
