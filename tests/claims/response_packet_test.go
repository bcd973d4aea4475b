package claims

import (
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A response that the server cannot receive is retried as the handler's failure, and leaves the caller's transaction usable.
func TestResponseOverMaxAllowedPacketIsNoOutage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{MaxResponseBytes: -1}})
		body := make([]byte, fixture.QueryValue[int](t, db, "SELECT @@max_allowed_packet")+1)
		deliver := func(db *gorm.DB) {
			_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.InsertOrder(tx, "e"))
				return fixture.RespondRaw(200, nil, body)(tx)
			})
			fixture.AssertDecision(t, err, idempotency.Retry)
			if idempotency.Transient(err) {
				t.Errorf("got the transient error %v", err)
			}
			fixture.RequireError(t, err, idempotency.ErrResponseTooLarge)
			if !strings.Contains(err.Error(), "max_allowed_packet") {
				t.Errorf("the error does not name the setting: %v", err)
			}
		}

		deliver(db)
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			deliver(tx)
			return fixture.InsertOrder(tx, "caller")
		}))
		fixture.AssertKeyCount(t, db, "s", 0)
		if handlers, callers := fixture.CountOrders(t, db, "e"), fixture.CountOrders(t, db, "caller"); handlers != 0 || callers != 1 {
			t.Errorf("got %d orders of the handler and %d of the caller, want 0 and 1", handlers, callers)
		}
	}, testdb.MySQL)
}
