package tests

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

const lostWriteFailure = "a write after the commit is lost in a crash"

// runCrashPoints calls gormtest.CrashPoints on a new database with wallets.
func runCrashPoints(t *testing.T, deliver gormtest.Deliver, opts ...gormtest.Option) *toolOutcome {
	t.Helper()
	db := openWallets(t, dbOptions{})
	opts = append(opts, gormtest.WithTimeout(longTimeout))
	return runTool(t, func(t testing.TB) { gormtest.CrashPoints(t, db, deliver, opts...) })
}

func readWallet(db *gorm.DB) error { return db.Take(&wallet{}, 1).Error }

// readTimes returns a function that sends a number of queries.
func readTimes(count int) func(*gorm.DB) error {
	return func(db *gorm.DB) error {
		for range count {
			if err := readWallet(db); err != nil {
				return err
			}
		}
		return nil
	}
}

// afterCachedLookup returns a delivery that first looks up its event's customer, unless it has done so before.
func afterCachedLookup(customers int, lookUp func(*gorm.DB) error, deliver gormtest.Deliver) gormtest.Deliver {
	cached := make([]bool, customers)
	return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if customer := event % customers; !cached[customer] {
			if err := lookUp(db); err != nil {
				return nil, err
			}
			cached[customer] = true
		}
		return deliver(ctx, db, event)
	}
}

func creditsInHandler(_ context.Context, db *gorm.DB, event int) (any, error) {
	return idempotency.Do(db, "s", fmt.Sprint(event), nil, atomicAdd)
}

func creditsAfterCommit(_ context.Context, db *gorm.DB, event int) (any, error) {
	result, err := idempotency.Do(db, "s", fmt.Sprint(event), nil, noopHandler)
	if err != nil || result.Replayed {
		return result, err
	}
	return result, db.Exec("UPDATE wallets SET balance = balance + 1").Error
}

func TestCacheHidesNoCommitFromCrashPoints(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, afterCachedLookup(16, readTimes(7), creditsAfterCommit)).assertFailure(t, lostWriteFailure)
	})
}

// A global handle is set once, so the first delivery's handle must stay usable.
func TestToolsKeepTheirFirstHandleUsable(t *testing.T) {
	t.Parallel()
	onFirstHandle := func(deliver gormtest.Deliver) gormtest.Deliver {
		var once sync.Once
		var global *gorm.DB
		return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			once.Do(func() { global = db.WithContext(context.Background()) })
			return deliver(ctx, global, event)
		}
	}
	testdb.Each(t, func(t *testing.T) {
		runHammer(t, openWallets(t, dbOptions{}), onFirstHandle(creditsInHandler)).assertPassed(t)
		runCrashPoints(t, onFirstHandle(creditsInHandler)).assertPassed(t)
		runCrashPoints(t, onFirstHandle(creditsAfterCommit)).assertFailure(t, lostWriteFailure)
	})
}

func TestCrashPointsFailsIfOnlyTheFirstEventWrites(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const want = "event 1 changed no row.*its own data"
		paysOneOrder := handling(func(tx *gorm.DB, _ int) error { return creditOnce(tx) })
		runCrashPoints(t, paysOneOrder).assertFailure(t, want)

		rejectsTheRest := handling(func(tx *gorm.DB, event int) error {
			if event > 0 {
				return idempotency.Respond(tx, 422, "already paid")
			}
			return errors.Join(atomicAdd(tx), idempotency.Respond(tx, 200, "paid"))
		})
		runCrashPoints(t, rejectsTheRest).assertFailure(t, want)
	})
}
