package tests

import (
	"context"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// withHandlerTimeout leaves time for the statements that must precede the timeout, even if one of them stalls.
var withHandlerTimeout = idempotency.Config{HandlerTimeout: 2500 * time.Millisecond}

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
