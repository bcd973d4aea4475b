//go:build exhaustive

package tests

import (
	"maps"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/failuresuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestNoFailureIsAcknowledgedOrHidden(t *testing.T) {
	t.Parallel()
	runFailureSuite(t, failuresuite.Run, slices.Collect(maps.Keys(failureEntryPoints))...)
}

// The write waits for ten seconds.
func TestSkipAfterAQueuedWriteHasTimedOutFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		err := viaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			var blocker *gorm.DB
			assertNoError(t, runConcurrently(1, func(int) error {
				blocker = store.Begin()
				return writeOrder(blocker)
			}))
			defer blocker.Rollback()
			if writeOrder(store) != nil {
				return idempotency.ErrSkip
			}
			return nil
		})
		assertDecision(t, err, idempotency.Retry)
		assertErrorsLogged(t, logs, "raw on orders")
	})
}
