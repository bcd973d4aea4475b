package transactions

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A handler's Commit or Rollback on tx rolls its delivery back.
func TestHandlerThatEndsItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		failure := errors.New("handler")
		for committed, end := range []func(*gorm.DB) *gorm.DB{(*gorm.DB).Rollback, (*gorm.DB).Commit} {
			for _, responds := range []bool{false, true} {
				for _, returns := range []error{nil, failure} {
					id := fmt.Sprintf("%d %t %v", committed, responds, returns)
					result, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
						fixture.RequireNoError(t, tx.Create(&fixture.Order{Event: id}).Error)
						if responds {
							fixture.RequireNoError(t, idempotency.Respond(tx, 200, nil))
						}
						end(tx)
						return returns
					})
					lostHandlerErr := returns != nil && !errors.Is(err, returns)
					if result != nil || lostHandlerErr {
						t.Errorf("%s: got %+v, %v; want no result and the handler's error, if any", id, result, err)
					}
					if returns == nil && !strings.Contains(fmt.Sprint(err), "return nil or an error instead") {
						t.Errorf("%s: got %v, want the advice to return instead", id, err)
					}
					fixture.RequireUnclassifiedError(t, err)
					fixture.AssertOrderCount(t, db, id, 0)
					fixture.RequireProcessed(t, db, id)
				}
			}
		}
		fixture.RequirePoolIdle(t, db)
	})
}
