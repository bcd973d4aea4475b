package stores_test

import (
	"math"
	"slices"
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
		"the default protects nothing":  {config: config{Sources: cafe(0)}, age: 10 * day, deleted: shopKeys + cafeKeys},
		"the default, set explicitly":   {config: config{Retention: 30 * day, Sources: cafe(0)}, age: 10 * day, deleted: 0},
		"longer":                        {config: config{Retention: 90 * day}, age: 90*day - time.Hour, deleted: 0},
		"longer, and over":              {config: config{Retention: 90 * day}, age: 92 * day, deleted: shopKeys + cafeKeys},
		"longest":                       {config: config{Retention: math.MaxInt64}, age: 1000 * day, deleted: 0},
		"longer for one source":         {config: config{Sources: cafe(90 * day)}, age: 10 * day, deleted: shopKeys},
		"longer for all other sources":  {config: config{Retention: 90 * day, Sources: cafe(7 * day)}, age: 10 * day, deleted: cafeKeys},
		"shorter deletes nothing early": {config: config{Retention: day}, age: 6 * day, deleted: 0},
	}
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		for name, test := range tests {
			t.Run(name, func(t *testing.T) {
				_, dsn := b.open(t)
				claimer := b.connect(t, dsn, config{Retention: 7 * day})
				deliverAll := func() {
					_, err := idempotency.DoBatch(claimer, "shop", newEvents(shopKeys), createOrders)
					requireNoError(t, err)
					_, err = idempotency.DoBatch(claimer, "café's", newEvents(cafeKeys), createOrders)
					requireNoError(t, err)
				}
				deliverAll()
				gormtest.AgeKeys(t, claimer, test.age)

				db := b.connect(t, dsn, test.config)
				inspected, err := doctor.Inspect(t.Context(), db)
				requireNoError(t, err)
				sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 2, Pause: time.Nanosecond})
				requireNoError(t, err)
				report, err := sweeper.Sweep(t.Context())
				requireNoError(t, err)
				if report.Deleted != test.deleted || inspected.Overdue != test.deleted || !report.CaughtUp {
					t.Errorf("swept %+v, and doctor counted %d; want %d", report, inspected.Overdue, test.deleted)
				}

				deliverAll() // Only the events whose keys were deleted are processed again.
				assertCounts(t, db, shopKeys+cafeKeys, shopKeys+cafeKeys+test.deleted)
			})
		}
	})
}

// There are more protected keys than a sweep's batch or doctor's sample holds, with deletable keys on both sides.
func TestManyProtectedKeysHideNoOthers(t *testing.T) {
	forEachBackend(t, slices.Concat(sqliteFileBackends[:1], mysqlBackends), func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		db := b.connect(t, dsn, idempotency.Config{Sources: map[string]idempotency.SourceConfig{"kept": {Retention: math.MaxInt64}}})
		const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, expires_at) "
		requireNoError(t, db.Exec(insert+"VALUES ('due', 'before', '', '2020-01-01', '2020-01-02'), ('due', 'after', '', '2020-01-01', '2020-01-04')").Error)
		requireNoError(t, db.Exec(insert+`WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 317)
			SELECT 'kept', a.n * 1000 + b.n, '', '2020-01-01', '2020-01-03' FROM numbers a, numbers b`).Error)

		inspected, err := doctor.Inspect(t.Context(), db)
		requireNoError(t, err)
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{Pause: time.Nanosecond})
		requireNoError(t, err)
		report, err := sweeper.Sweep(t.Context())
		requireNoError(t, err)
		if inspected.Overdue != 2 || report.Deleted != 2 || !report.CaughtUp {
			t.Errorf("doctor counted %d, and the sweep reported %+v; want 2 keys", inspected.Overdue, report)
		}
		assertCounts(t, db, 317*317, 0)
	})
}

func TestLockedKeysDoNotUseUpABatch(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		insertExpiringKeys(t, db)
		holder := db.Begin()
		defer holder.Rollback()
		requireNoError(t, holder.Exec("UPDATE idempotency_keys SET response_status = 200 WHERE source = 'old' AND event_id = 'evt_0'").Error)

		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 1})
		requireNoError(t, err)
		for _, want := range []int64{1, 1, 0} {
			if deleted, err := sweeper.SweepOnce(t.Context()); err != nil || deleted != want {
				t.Fatalf("SweepOnce deleted %d keys, %v; want %d", deleted, err, want)
			}
		}
	})
}
