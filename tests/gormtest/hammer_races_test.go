package gormtest_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// racingEvents is the number of events in Hammer's burst. It is low, because each takes one of the server's connections.
const racingEvents = 5

// racyStore is existing code that changes wallet 1, and has a race that wrapping widens.
type racyStore struct {
	credit func(db *gorm.DB) error

	// correctBalance is the result if the events run one after another.
	correctBalance int
}

func racyStores() map[string]racyStore {
	var mu sync.Mutex
	return map[string]racyStore{
		"read and save": {correctBalance: racingEvents, credit: func(db *gorm.DB) error { return fixture.CreditWallet(db, 1) }},
		"plain mutex": {correctBalance: racingEvents, credit: func(db *gorm.DB) error {
			mu.Lock()
			defer mu.Unlock()
			return fixture.CreditWallet(db, 1)
		}},
		"status check": {correctBalance: 1, credit: func(db *gorm.DB) error {
			var w fixture.Wallet
			if err := db.Take(&w, 1).Error; err != nil || w.Balance > 0 {
				return err
			}
			return fixture.AddToWallet(db, 1)
		}},
	}
}

// hammer returns the balance after a run of Hammer, whose handler calls first and then the store.
func (s racyStore) hammer(t *testing.T, options fixture.DBOptions, first func(tx *gorm.DB) error) int {
	t.Helper()
	db := fixture.OpenWallets(t, options)
	gormtest.Hammer(t, db, func(_ context.Context, db *gorm.DB, event int) (any, error) {
		return idempotency.Do(db, "s", fmt.Sprint(event), nil, func(tx *gorm.DB) error {
			if err := first(tx); err != nil || event == 0 { // Event 0 runs alone.
				return err
			}
			return s.credit(fixture.GlobalHandle(db, tx))
		})
	}, gormtest.WithEvents(1+racingEvents), gormtest.WithTimeout(fixture.LongTimeout))
	return fixture.QueryValue[int](t, db, "SELECT balance FROM wallets WHERE id = 1")
}

func TestHammerProvokesRaces(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, store := range racyStores() {
			if got := store.hammer(t, fixture.DBOptions{}, fixture.NoopHandler); got == store.correctBalance {
				t.Errorf("%s: got the correct balance, want the race", name)
			}
		}
	}, testdb.RowLocks)
}

func TestRowLockPreventsRacesBetweenHandlers(t *testing.T) {
	t.Parallel()
	lockWallet := func(tx *gorm.DB) error { return tx.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 1).Error }
	testdb.Each(t, func(t *testing.T) {
		for name, store := range racyStores() {
			if got := store.hammer(t, fixture.DBOptions{}, lockWallet); got != store.correctBalance {
				t.Errorf("%s: got the balance %d, want %d", name, got, store.correctBalance)
			}
		}
		if got := racyStores()["read and save"].hammer(t, fixture.DBOptions{MaxConns: 1}, lockWallet); got != racingEvents {
			t.Errorf("pool of one: got the balance %d, want %d", got, racingEvents)
		}
	})
}

// A statement that waits for a held commit can exceed its own deadline, and the driver then closes the connection.
func TestHammerRetriesAStatementThatTimesOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var runs atomic.Int32
		store := racyStore{credit: func(db *gorm.DB) error {
			if runs.Add(1) > racingEvents { // A slow machine must not fail the retries too.
				return fixture.AddToWallet(db, 1)
			}
			ctx, cancel := context.WithTimeout(db.Statement.Context, 50*time.Millisecond)
			defer cancel()
			return fixture.AddToWallet(db.WithContext(ctx), 1)
		}}
		if got := store.hammer(t, fixture.DBOptions{}, fixture.NoopHandler); got != racingEvents {
			t.Errorf("got the balance %d, want %d", got, racingEvents)
		}
	})
}

// A waiting handler runs the queued jobs of other handlers, each with its own context.
func TestHammerAcceptsHandlersThatRunEachOthersJobs(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		jobs := make(chan func())
		runHammer(t, fixture.OpenDB(t, fixture.DBOptions{}), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "s", fmt.Sprint(event), nil, func(tx *gorm.DB) error {
				done := make(chan error, 1)
				ownJob := func() { done <- db.WithContext(tx.Statement.Context).Create(&fixture.Order{Event: "job"}).Error }
				switch event {
				case 0:
					ownJob()
				case 1:
					jobs <- ownJob
				case 2:
					otherJob := <-jobs
					otherJob()
					ownJob()
				}
				return <-done
			})
		}).assertPassed(t)
	}, testdb.RowLocks)
}
