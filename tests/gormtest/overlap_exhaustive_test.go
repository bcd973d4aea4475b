//go:build exhaustive

package gormtest_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func sleepInDatabase(t *testing.T, db *gorm.DB, seconds int) error {
	return db.Exec(fixture.PerDatabase[string]{Postgres: "SELECT pg_sleep(?)", MySQL: "DO SLEEP(?)"}.Of(t), seconds).Error
}

// contendForAnotherRow makes transactions wait for each other, and not for the held one.
func contendForAnotherRow(db *gorm.DB, duration time.Duration) error {
	errs := make([]error, 4)
	var workers sync.WaitGroup
	for i := range errs {
		workers.Go(func() {
			for began := time.Now(); errs[i] == nil && time.Since(began) < duration; {
				errs[i] = fixture.AddToWallet(db, 2)
			}
		})
	}
	workers.Wait()
	return errors.Join(errs...)
}

// Each job takes longer than the limit for a wait that the database cannot show.
func TestOverlapWaitsForASlowJob(t *testing.T) {
	t.Parallel()
	const seconds = 4
	testdb.Each(t, func(t *testing.T) {
		for name, work := range map[string]func(*gorm.DB) error{
			"one slow statement": func(db *gorm.DB) error { return sleepInDatabase(t, db, seconds) },
			"many short statements": func(db *gorm.DB) (err error) {
				for began := time.Now(); err == nil && time.Since(began) < seconds*time.Second; time.Sleep(100 * time.Millisecond) {
					err = db.Take(&fixture.Wallet{}, 2).Error
				}
				return err
			},
			"workers that wait for each other": func(db *gorm.DB) error { return contendForAnotherRow(db, seconds*time.Second) },
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenWallets(t, fixture.DBOptions{})
				job := func(db *gorm.DB) error { return errors.Join(work(db), readAndSave(db)) }
				runOverlap(t, db, asEvent(db, "first", readAndSave), asEndpoint(db, job)).requireEvidence(t)
				fixture.AssertBalance(t, db, 1, 1)
			})
		}
	}, testdb.RowLocks)
}

// pollForPayment looks like work to Overlap, and ends only after the held commit.
func pollForPayment(db *gorm.DB) (err error) {
	for w := (fixture.Wallet{}); err == nil && w.Balance == 0; time.Sleep(50 * time.Millisecond) {
		err = db.Take(&w, 1).Error
	}
	return err
}

func TestOverlapReleasesTheCommitForAPollingLoop(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		timeout := gormtest.WithTimeout(3 * time.Second)
		runOverlap(t, db, asEvent(db, "first", atomicAdd), asEndpoint(db, pollForPayment), timeout).requireSuccess(t)
	}, testdb.RowLocks)
}

// Only Overlap's handle has the handler timeout, so that a slow machine cannot make a handler exceed it. Without the release,
// the loop ends with an error, long before Overlap's own timeout.
func TestOverlapStaysWithinTheHandlerTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		withTimeout := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{HandlerTimeout: time.Second}})
		polls := func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, fixture.LongTimeout)
			defer cancel()
			return pollForPayment(db.WithContext(ctx))
		}
		runOverlap(t, withTimeout, asEvent(db, "first", atomicAdd), polls, gormtest.WithTimeout(time.Hour)).requireSuccess(t)
		fixture.AssertBalance(t, db, 1, 1)
	}, testdb.RowLocks)
}

// The handlers ignore their context, so their transactions stay open, and would keep the trigger from being dropped.
func TestOverlapFailsAndCleansUpAfterAHang(t *testing.T) {
	t.Parallel()
	const position = "timed out after 3s at .*overlap_exhaustive_test.go:[0-9]+"
	timeout := gormtest.WithTimeout(3 * time.Second)
	hangs := func(t *testing.T, db *gorm.DB) overlapFunc {
		return func(ctx context.Context) error {
			return fixture.ViaDo(db.WithContext(context.WithoutCancel(ctx)), "hangs", func(*gorm.DB) error {
				<-t.Context().Done()
				return t.Context().Err()
			})
		}
	}
	testdb.Each(t, func(t *testing.T) {
		t.Run("deliver", func(t *testing.T) {
			t.Parallel()
			db := fixture.OpenWallets(t, fixture.DBOptions{})
			runOverlap(t, db, hangs(t, db), doNothing, timeout).assertFailure(t, "deliver did not reach the commit of a new key: "+position+"$")
			requireNoGate(t, db)
		})
		t.Run("other", func(t *testing.T) {
			t.Parallel()
			db := fixture.OpenWallets(t, fixture.DBOptions{})
			runOverlap(t, db, asEvent(db, "1", atomicAdd), hangs(t, db), timeout).assertFailure(t, "other did not return .*"+position+"$")
			requireNoGate(t, db)
		})
		t.Run("statement", func(t *testing.T) {
			t.Parallel()
			db := fixture.OpenWallets(t, fixture.DBOptions{})
			sleeps := asEvent(db, "2", func(db *gorm.DB) error { return sleepInDatabase(t, db, 600) })
			runOverlap(t, db, asEvent(db, "1", atomicAdd), sleeps, timeout).assertFailure(t, "other did not return .*"+position+"$")
			requireNoGate(t, db)
		})
	}, testdb.RowLocks)
}

// Otherwise other would get its connection only after the release, and miss the race.
func TestOverlapFailsIfAFunctionLacksAConnection(t *testing.T) {
	t.Parallel()
	const want = "pool is too small: all 3 connections are in use"
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{MaxConns: 3})
		usesTwo := func(db *gorm.DB) error { return db.Transaction(func(*gorm.DB) error { return readAndSave(db) }) }
		runOverlap(t, db, asEvent(db, "first", readAndSave), asEndpoint(db, usesTwo)).assertFailure(t, want)
		requireNoGate(t, db)

		usesThree := func(db *gorm.DB) error { return db.Transaction(func(*gorm.DB) error { return usesTwo(db) }) }
		runOverlap(t, db, asEndpoint(db, usesThree), doNothing, gormtest.WithTimeout(3*time.Second)).assertFailure(t, want)
		requireNoGate(t, db)
	}, testdb.RowLocks)
}
