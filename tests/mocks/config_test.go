package mocks

import (
	"context"
	"database/sql"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// useConfig replaces the mock with one that has the application's configuration.
func (m *mockTest) useConfig(config idempotency.Config) {
	m.Helper()
	m.db, m.mock = gormtest.NewMockWithConfig(m, config, m.dialector)
	m.expect = gormtest.Expect(m.mock)
}

func TestMockNeedsTheSameExpectationsAtEveryLevel(t *testing.T) {
	t.Parallel()
	for _, level := range []sql.IsolationLevel{sql.LevelSerializable, idempotency.ConnectionIsolation} {
		for entry, enter := range entryPoints {
			for _, name := range []string{"store transaction", "locking read", "inner call"} {
				passes(t, fmt.Sprint(level, "/", entry, "/", name), func(m *mockTest) {
					m.useConfig(idempotency.Config{Isolation: level})
					enter(m, steps[name])
				})
			}
		}
	}
	passes(t, "one call", func(m *mockTest) {
		won := m.claim().Won()
		m.expectWrite()
		won.Commits()
		m.requireNoError(m.deliver(write, idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelSerializable})))
	})
}

func TestMockTakesTheApplicationsConfig(t *testing.T) {
	t.Parallel()
	passes(t, "each outcome", func(m *mockTest) {
		observed := 0
		config := idempotency.Config{
			Table:          "event_keys",
			Retention:      48 * time.Hour,
			HandlerTimeout: time.Minute,
			Sources:        map[string]idempotency.SourceConfig{"shop": {Wait: time.Hour, Digest: idempotency.JSONDigest("/attempt")}},
			Observe:        func(context.Context, idempotency.Observation) { observed++ },
		}
		m.useConfig(config)

		m.claim().InFlight()
		m.requireError(m.deliver(write), idempotency.ErrInFlight)
		won := m.claim().Won()
		m.expectWrite()
		won.Commits()
		m.requireNoError(m.deliver(write))
		m.claim().Replayed(200, nil)
		m.requireNoError(m.deliver(write))
		m.claim().Mismatch()
		m.requireError(m.deliver(write), idempotency.ErrDigestMismatch)

		if observed != 4 || config.Sources["shop"].Wait != time.Hour {
			m.Fatalf("got %d observations and the sources %v, want 4 and an unchanged map", observed, config.Sources)
		}
	})
}

func TestRunningSweeperSendsNothing(t *testing.T) {
	t.Parallel()
	passes(t, "own handle", func(m *mockTest) {
		m.useOwnHandle(gorm.Config{}, idempotency.Config{})
		won := m.claim().Won()
		m.expectWrite()
		won.Commits()

		synctest.Test(m.T, func(t *testing.T) {
			sweeper, err := idempotency.NewSweeper(m.db, idempotency.SweeperConfig{})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			if err := sweeper.Run(ctx); err != nil || ctx.Err() == nil {
				t.Errorf("got %v from Run and %v from its context, want nil after the context's end", err, ctx.Err())
			}
		})
		m.requireNoError(m.deliver(write))
	})
}
