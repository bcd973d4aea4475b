//go:build exhaustive

package decisions

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// eachEntryPointConcurrently is fixture.EachEntryPoint for tests that mostly sleep. It overlaps them regardless of -parallel.
func eachEntryPointConcurrently(t *testing.T, test func(t *testing.T, enter fixture.EntryPoint), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		var subtests sync.WaitGroup
		for name, enter := range fixture.EntryPoints {
			subtests.Go(func() { t.Run(name, func(t *testing.T) { test(t, enter) }) })
		}
		subtests.Wait()
	}, needs...)
}

// The handler holds the only connection, and waits for a worker that needs it.
func TestHandlerTimeoutBreaksADeadlock(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenWallets(t, fixture.DBOptions{MaxConns: 1, Config: withHandlerTimeout})
		credit := func(ctx context.Context) error {
			return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 1) })
		}
		blocked := make(chan struct{})
		worked := make(chan struct{})
		go func() {
			defer close(worked)
			<-blocked
			fixture.AssertNoError(t, credit(t.Context()))
		}()
		err := enter(db, "e", func(tx *gorm.DB) error {
			_ = credit(tx.Statement.Context)
			close(blocked)
			fixture.RequireClosed(t, worked, "the worker gets the connection")
			if fixture.WriteOrder(fixture.GlobalHandle(db, tx)) == nil {
				t.Error("a write succeeded after the timeout")
			}
			return nil
		})
		fixture.RequireFailure(t, err, idempotency.ErrHandlerTimeout)
		if idempotency.Transient(err) || !fixture.IsRedelivered(err) {
			t.Errorf("got %v, want an error that is retryable but not transient", err)
		}
		fixture.AssertBalance(t, db, 1, 1)
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

func TestHandlerTimeoutInterruptsStatementsWithoutItsContext(t *testing.T) {
	t.Parallel()
	eachEntryPointConcurrently(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _ := fixture.OpenLockedWallet(t, fixture.DBOptions{Config: withHandlerTimeout})
		fixture.RequireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			err := fixture.CreditWallet(tx.WithContext(context.Background()), 1)
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the statement returned %v, want DeadlineExceeded", err)
			}
			return err
		}), idempotency.ErrHandlerTimeout)
		fixture.RequirePoolIdle(t, db)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestHandlerTimeoutFailsOneEventOfBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: withHandlerTimeout})
		events := descendingEvents(3)
		results, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, events[0]) {
				<-tx.Statement.Context.Done()
			}
			return fixture.PlaceOrders(tx, fresh)
		}, idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireError(t, err, idempotency.ErrHandlerTimeout)
		fixture.AssertOutcomes(t, results, "failed new new")
		requireAppliedInOrder(t, db, slices.Delete(events, 0, 1))
	})
}
