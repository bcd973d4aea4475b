//go:build exhaustive

package decisions

import (
	"maps"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/failuresuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestNoFailureIsAcknowledgedOrHidden(t *testing.T) {
	t.Parallel()
	runFailureSuite(t, failuresuite.Run, slices.Collect(maps.Keys(failureEntryPoints))...)
}

// The write waits for ten seconds.
func TestSkipAfterAQueuedWriteHasTimedOutFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			var blocker *gorm.DB
			fixture.AssertNoError(t, fixture.RunConcurrently(1, func(int) error {
				blocker = store.Begin()
				return fixture.WriteOrder(blocker)
			}))
			defer blocker.Rollback()
			if fixture.WriteOrder(store) != nil {
				return idempotency.ErrSkip
			}
			return nil
		})
		fixture.AssertDecision(t, err, idempotency.Retry)
		fixture.AssertErrorsLogged(t, logs, "raw on orders")
	})
}
