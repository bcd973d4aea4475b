package compat_test

import (
	"errors"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	pg "github.com/gorm-idempotency/idempotency/internal/store/postgres"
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
