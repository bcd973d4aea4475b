package tests

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// withHandlerTimeout leaves time for the statements that must precede the timeout, even if one of them stalls.
var withHandlerTimeout = idempotency.Config{HandlerTimeout: 2500 * time.Millisecond}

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

// SQLite checks for an interrupt only between steps, so this query returns its row after its context has ended. A driver
// that drops such a row without closing it can never roll back, and keeps the write lock until the process exits.
func TestInterruptedQueryLeavesNoWriteLock(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		err := enter(db, "e", func(tx *gorm.DB) error {
			ctx, cancel := context.WithTimeout(tx.Statement.Context, 20*time.Millisecond)
			defer cancel()
			for {
				var length int
				if err := tx.WithContext(ctx).Raw("SELECT length(randomblob(1000000))").Scan(&length).Error; err != nil {
					return err
				}
			}
		})
		if err == nil {
			t.Fatal("the interrupted delivery was acknowledged")
		}
		requireNoError(t, enter(db, "e", writeOrder))
		assertOrderCount(t, db, "e", 1)
	}, testdb.SQLite)
}

func TestRedeliveryOvertakesAHandlerThatTimedOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: withHandlerTimeout})
		stuck := holdKey(t, db, "s", "e", nil)
		_, err := idempotency.Do(db, "s", "e", nil, writeOrder, idempotency.WithWait(longTimeout))
		requireNoError(t, err)
		stuck.release(nil)
		requireError(t, stuck.err, idempotency.ErrHandlerTimeout)
		assertOrderCount(t, db, "e", 1)
	})
}

func TestSlowHandlerIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{
			gorm:   gorm.Config{Logger: logs},
			config: idempotency.Config{SlowHandlerThreshold: time.Millisecond},
		})
		requireNoError(t, viaDo(db, "slow", func(tx *gorm.DB) error {
			eventually(t, "a warning is logged", func() bool { return len(logs.linesAt("warn")) > 0 })
			return writeOrder(tx)
		}))
		if warnings := logs.linesAt("warn"); len(warnings) != 1 || !strings.Contains(warnings[0], `"slow"`) {
			t.Errorf("got warnings %q, want one that names the event", warnings)
		}
		defaults, err := idempotency.ConfigOf(openDB(t, dbOptions{}))
		requireNoError(t, err)
		if defaults.SlowHandlerThreshold != 30*time.Second {
			t.Errorf("got default threshold %v, want 30s", defaults.SlowHandlerThreshold)
		}
	})
}

func TestInvalidHandlerSettings(t *testing.T) {
	t.Parallel()
	for _, config := range []idempotency.Config{{HandlerTimeout: 30}, {HandlerTimeout: -1}, {SlowHandlerThreshold: 30}, {Isolation: 99}} {
		requireError(t, openOffline(t).Use(idempotency.New(config)), idempotency.ErrInvalidConfig)
	}
}
