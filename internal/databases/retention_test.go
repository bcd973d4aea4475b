package databases_test

import (
	"math"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// The keys are claimed with a retention of 7 days, and swept with another configuration. doctor agrees with the sweep.
func TestExplicitRetentionProtectsStoredKeys(t *testing.T) {
	const day = 24 * time.Hour
	const shopKeys = 5
	const cafeKeys = 7
	type config = idempotency.Config
	cafe := func(retention time.Duration) map[string]idempotency.SourceConfig {
		return map[string]idempotency.SourceConfig{"café's": {Retention: retention}}
	}
	tests := map[string]struct {
		config  config
		age     time.Duration
		deleted int64
	}{
		"the default protects nothing":  {config{Sources: cafe(0)}, 10 * day, shopKeys + cafeKeys},
		"the default, set explicitly":   {config{Retention: 30 * day, Sources: cafe(0)}, 10 * day, 0},
		"longer":                        {config{Retention: 90 * day}, 90*day - time.Hour, 0},
		"longer, and over":              {config{Retention: 90 * day}, 92 * day, shopKeys + cafeKeys},
		"longest":                       {config{Retention: math.MaxInt64}, 1000 * day, 0},
		"longer for one source":         {config{Sources: cafe(90 * day)}, 10 * day, shopKeys},
		"longer for all other sources":  {config{Retention: 90 * day, Sources: cafe(7 * day)}, 10 * day, cafeKeys},
		"shorter deletes nothing early": {config{Retention: day}, 6 * day, 0},
	}
	each(t, allDatabases, func(t *testing.T, k kind) {
		for name, test := range tests {
			t.Run(name, func(t *testing.T) {
				_, dsn := k.open(t)
				claimer := k.connect(t, dsn, config{Retention: 7 * day})
				deliverAll := func() {
					_, err := idempotency.DoBatch(claimer, "shop", events(shopKeys), orders)
					ok(t, err)
					_, err = idempotency.DoBatch(claimer, "café's", events(cafeKeys), orders)
					ok(t, err)
				}
				deliverAll()
				gormtest.AgeKeys(t, claimer, test.age)

				db := k.connect(t, dsn, test.config)
				inspected, err := doctor.Inspect(t.Context(), db)
				ok(t, err)
				sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 2, Pause: time.Nanosecond})
				ok(t, err)
				report, err := sweeper.Sweep(t.Context())
				ok(t, err)
				if report.Deleted != test.deleted || inspected.Overdue != test.deleted || !report.CaughtUp {
					t.Errorf("swept %+v, and doctor counted %d; want %d", report, inspected.Overdue, test.deleted)
				}

				deliverAll() // Only the events whose keys were deleted are processed again.
				holds(t, db, shopKeys+cafeKeys, shopKeys+cafeKeys+test.deleted)
			})
		}
	})
}
