//go:build exhaustive

package tests

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// eachEntryPointConcurrently is eachEntryPoint for tests that mostly sleep. It overlaps them regardless of -parallel.
func eachEntryPointConcurrently(t *testing.T, test func(t *testing.T, enter entryPoint), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		var subtests sync.WaitGroup
		for name, enter := range entryPoints {
			subtests.Go(func() { t.Run(name, func(t *testing.T) { test(t, enter) }) })
		}
		subtests.Wait()
	}, needs...)
}

// The handler holds the only connection and a mutex, and waits for a worker that needs both.
func TestHandlerTimeoutBreaksADeadlock(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{maxConns: 1, config: withHandlerTimeout})}
		blocked := make(chan struct{})
		worked := make(chan struct{})
		go func() {
			defer close(worked)
			<-blocked
			assertNoError(t, store.credit(t.Context()))
		}()
		err := enter(store.db, "e", func(tx *gorm.DB) error {
			_ = store.credit(tx.Statement.Context)
			close(blocked)
			requireClosed(t, worked, "the worker gets the connection")
			if writeOrder(globalHandle(store.db, tx)) == nil {
				t.Error("a write succeeded after the timeout")
			}
			return nil
		})
		requireFailure(t, err, idempotency.ErrHandlerTimeout)
		if idempotency.Transient(err) || !idempotency.Retryable(err) {
			t.Errorf("got %v, want an error that is retryable but not transient", err)
		}
		assertBalance(t, store.db, 1, 1)
		assertOrderCount(t, store.db, "e", 0)
		assertKeyCount(t, store.db, "s", 0)
	})
}

func TestHandlerTimeoutInterruptsStatementsWithoutItsContext(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter entryPoint) {
		db, _ := openLockedWallet(t, dbOptions{config: withHandlerTimeout})
		requireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			err := creditWallet(tx.WithContext(context.Background()), 1)
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the statement returned %v, want DeadlineExceeded", err)
			}
			return err
		}), idempotency.ErrHandlerTimeout)
		requirePoolIdle(t, db)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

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
