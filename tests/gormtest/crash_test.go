package gormtest_test

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

const (
	lostWriteFailure = "a write after the commit is lost in a crash"
	untestedWallets  = "event 0 changed rows in wallets, but event 1 did not"
)

// runCrashPoints calls gormtest.CrashPoints on a new database with wallets.
func runCrashPoints(t *testing.T, deliver gormtest.Deliver, opts ...gormtest.Option) *toolOutcome {
	t.Helper()
	db := fixture.OpenWallets(t, fixture.DBOptions{})
	opts = append(opts, gormtest.WithTimeout(fixture.LongTimeout))
	return runTool(t, func(t testing.TB) { gormtest.CrashPoints(t, db, deliver, opts...) })
}

func readWallet(db *gorm.DB) error { return db.Take(&fixture.Wallet{}, 1).Error }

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
	result, err := idempotency.Do(db, "s", fmt.Sprint(event), nil, fixture.NoopHandler)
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
		runHammer(t, fixture.OpenWallets(t, fixture.DBOptions{}), onFirstHandle(creditsInHandler)).assertPassed(t)
		runCrashPoints(t, onFirstHandle(creditsInHandler)).assertPassed(t)
		runCrashPoints(t, onFirstHandle(creditsAfterCommit)).assertFailure(t, lostWriteFailure)
	})
}

func TestCrashPointsFailsIfOnlyTheFirstEventWritesOutsideItsHandler(t *testing.T) {
	t.Parallel()
	activatesAfterCommit := func(_ context.Context, db *gorm.DB, event int) (any, error) {
		result, err := idempotency.Do(db, "s", fmt.Sprint(event), nil, fixture.NoopHandler)
		if err != nil || result.Replayed {
			return result, err
		}
		return result, activateWallet(db)
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, activatesAfterCommit).assertFailure(t, "event 1 changed no row.*its own data")
		runCrashPoints(t, inHandler(activateWallet)).assertLog(t, untestedWallets)
	})
}

// activateWallet changes a row only the first time.
func activateWallet(db *gorm.DB) error {
	return db.Model(&fixture.Wallet{ID: 1}).UpdateColumn("balance", 1).Error
}

// inHandler returns a delivery whose handler does the same for every event.
func inHandler(handler func(*gorm.DB) error) gormtest.Deliver {
	return handling(func(tx *gorm.DB, _ int) error { return handler(tx) })
}

// creditsInBackground acknowledges an event after the given work, and processes it in a goroutine.
func creditsInBackground(before func(*gorm.DB) error) gormtest.Deliver {
	return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if err := before(db); err != nil {
			return nil, err
		}
		ctx = context.WithoutCancel(ctx)
		go func() { _, _ = creditsInHandler(ctx, db.WithContext(ctx), event) }()
		return "accepted", nil
	}
}

// earlyAcknowledgementFailure has two forms, because the goroutine can reach a crash before its delivery has returned.
const earlyAcknowledgementFailure = "succeeded before it sent any write|acknowledged but not committed"

func TestCrashPointsFailsAnEndpointThatAcknowledgesFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, creditsInBackground(readWallet)).assertFailure(t, earlyAcknowledgementFailure)
	})
}
