//go:build exhaustive

package operations

import (
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A sweep never deletes a live key under any query plan, even in a partitioned table, where a ctid is unique only
// within its partition.
func TestSweepKeepsLiveKeysUnderEveryQueryPlan(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, plan := range []string{"enable_bitmapscan", "enable_indexscan", "enable_tidscan", "enable_nestloop", "enable_hashjoin"} {
			t.Run(plan, func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				fixture.MustExec(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), `ALTER TABLE idempotency_keys RENAME TO plain;
					CREATE TABLE idempotency_keys (LIKE plain INCLUDING DEFAULTS, PRIMARY KEY (source, event_id)) PARTITION BY HASH (source, event_id);
					CREATE TABLE part_0 PARTITION OF idempotency_keys FOR VALUES WITH (MODULUS 2, REMAINDER 0);
					CREATE TABLE part_1 PARTITION OF idempotency_keys FOR VALUES WITH (MODULUS 2, REMAINDER 1);
					CREATE INDEX ON idempotency_keys (expires_at, claimed_at)`)
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, plan, "off")})
				insertKeys(t, db, "old", 750, 60*fixture.Day, 31*fixture.Day)
				insertKeys(t, db, "live", 2000, fixture.Day, 0)
				requireSwept(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 100}), 750)
				fixture.AssertKeyCount(t, db, "live", 2000)
			})
		}
	}, testdb.PostgreSQL)
}
