package compat_test

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	pg "github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func TestFailuresAreListedWithEveryDriver(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]postgres.Config{
		"pq":              {DriverName: "postgres"},
		"simple protocol": {PreferSimpleProtocol: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config.DSN = gormtest.DSN(t)
			db, err := gorm.Open(postgres.New(config))
			if err != nil {
				t.Fatal(err)
			}
			pool, err := db.DB()
			if err := errors.Join(err, db.Use(idempotency.New(idempotency.Config{}))); err != nil {
				t.Fatal(err)
			}
			defer pool.Close()

			events := []idempotency.Event{{ID: `a'\ $1 ?`}, {ID: `b"é`}, {ID: "c"}}
			_, _ = idempotency.DoBatch(db, "s", events, func(*gorm.DB, []idempotency.Event) error { return errors.New("declined") })
			admin := pg.New(store.Table{Name: store.DefaultTable}).Admin(db)
			var failures []store.Failure
			for deadline := time.Now().Add(20 * time.Second); len(failures) == 0 && time.Now().Before(deadline); {
				failures, err = admin.ListFailures(t.Context(), store.Filter{Limit: 10})
				if err != nil {
					t.Fatal(err)
				}
			}
			listed := make(map[string]bool)
			for _, failure := range failures {
				listed[failure.Key.EventID] = true
			}
			for _, event := range events {
				if !listed[event.ID] {
					t.Errorf("%q is not in %+v", event.ID, failures)
				}
			}
		})
	}
}

// Each driver gives up its connection in its own way when a statement's context ends. None of them is an outage.
func TestIgnoredStatementTimeoutCountsAsAnAttempt(t *testing.T) {
	t.Parallel()
	for name, dialector := range map[string]func(string) gorm.Dialector{
		"pgx": pgxCacheStatement.dialector, "lib/pq": libpqText.dialector, "pipelined": pipeline.Open,
	} {
		db := open(t, dialector(gormtest.DSN(t)), gorm.Config{})
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		var err error
		// On a busy machine, the context can end before the statement is sent. The delivery then succeeds.
		for attempt := 0; err == nil && attempt < 20; attempt++ {
			_, err = idempotency.Do(db, "s", strconv.Itoa(attempt), nil, func(tx *gorm.DB) error {
				ctx, cancel := context.WithTimeout(tx.Statement.Context, 100*time.Millisecond)
				defer cancel()
				_ = tx.WithContext(ctx).Raw("SELECT pg_sleep(2)::text").Find(new([]string)).Error
				return nil
			})
		}
		if got := idempotency.Decide(err); got != idempotency.Retry {
			t.Errorf("%s: got %s for %v, want retry", name, got, err)
		}
	}
}
