package decisions

import (
	"context"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// withHandlerTimeout leaves time for the statements that must precede the timeout, even if one of them stalls.
var withHandlerTimeout = idempotency.Config{HandlerTimeout: 2500 * time.Millisecond}

// SQLite checks for an interrupt only between steps, so this query returns its row after its context has ended. A driver
// that drops such a row without closing it can never roll back, and keeps the write lock until the process exits.
func TestInterruptedQueryLeavesNoWriteLock(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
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
		fixture.RequireNoError(t, enter(db, "e", fixture.WriteOrder))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.SQLite)
}

func TestRedeliveryOvertakesAHandlerThatTimedOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: withHandlerTimeout})
		stuck := fixture.HoldKey(t, db, "s", "e", nil)
		_, err := idempotency.Do(db, "s", "e", nil, fixture.WriteOrder, idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireNoError(t, err)
		stuck.Release(nil)
		fixture.RequireError(t, stuck.Err, idempotency.ErrHandlerTimeout)
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestSlowHandlerIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{
			GORM:   gorm.Config{Logger: logs},
			Config: idempotency.Config{SlowHandlerThreshold: time.Millisecond},
		})
		fixture.RequireNoError(t, fixture.ViaDo(db, "slow", func(tx *gorm.DB) error {
			fixture.Eventually(t, "a warning is logged", func() bool { return len(logs.LinesAt("warn")) > 0 })
			return fixture.WriteOrder(tx)
		}))
		if warnings := logs.LinesAt("warn"); len(warnings) != 1 || !strings.Contains(warnings[0], `"slow"`) {
			t.Errorf("got warnings %q, want one that names the event", warnings)
		}
		defaults, err := idempotency.ConfigOf(fixture.OpenDB(t, fixture.DBOptions{}))
		fixture.RequireNoError(t, err)
		if defaults.SlowHandlerThreshold != 30*time.Second {
			t.Errorf("got default threshold %v, want 30s", defaults.SlowHandlerThreshold)
		}
	})
}

func TestInvalidHandlerSettings(t *testing.T) {
	t.Parallel()
	for _, config := range []idempotency.Config{{HandlerTimeout: 30}, {HandlerTimeout: -1}, {SlowHandlerThreshold: 30}, {Isolation: 99}} {
		fixture.RequireError(t, fixture.OpenOffline(t).Use(idempotency.New(config)), idempotency.ErrInvalidConfig)
	}
}
