package stores_test

import (
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// GORM's driver sends the statement of DropIndex, so its frame is nearer to the rejection than the application's.
func TestRejectionNamesTheLineThatCalledTheDriver(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn, idempotency.Config{})
		_, err := idempotency.Do(db, "shop", "e", nil, func(tx *gorm.DB) error {
			return other.WithContext(tx.Statement.Context).Migrator().DropIndex(&Order{}, "by_event")
		})
		rejection, ok := errors.AsType[*idempotency.RefusedError](err)
		if !ok || !strings.Contains(rejection.Caller, "caller_test.go:") {
			t.Errorf("got error %v, want a rejection that names a line of this test", err)
		}
	})
}
