package operations

import (
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// requireSwept runs a sweep, and checks that it deleted the given number of keys and caught up.
func requireSwept(t *testing.T, sweeper *idempotency.Sweeper, deleted int64) {
	t.Helper()
	if report, err := sweeper.Sweep(t.Context()); err != nil || !report.CaughtUp || report.Deleted != deleted {
		t.Fatalf("got %+v, %v; want %d deleted", report, err, deleted)
	}
}

// insertKeys inserts keys with a retention of 30 days, oldest first. Their ages are spread evenly between oldest and
// youngest.
func insertKeys(t testing.TB, db *gorm.DB, source string, count int, oldest, youngest time.Duration) {
	t.Helper()
	const utc = "2006-01-02 15:04:05.000000"
	layout := fixture.PerDatabase[string]{Postgres: time.RFC3339Nano, MySQL: utc, SQLite: utc}.Of(t)
	claimedAt := fixture.DatabaseClock(t, db).UTC().Add(-oldest)
	step := ((oldest - youngest) / time.Duration(count)).Truncate(time.Microsecond)
	rows := make([]map[string]any, count)
	for i := range rows {
		claimedAt = claimedAt.Add(step)
		rows[i] = map[string]any{
			"source":         source,
			"event_id":       rand.Text(),
			"payload_digest": []byte{0},
			"claimed_at":     claimedAt.Format(layout),
			"completed_at":   claimedAt.Format(layout),
			"expires_at":     claimedAt.Add(30 * fixture.Day).Format(layout),
		}
	}
	fixture.RequireNoError(t, db.Table("idempotency_keys").CreateInBatches(rows, 100).Error)
}

// A sweep deletes only keys whose own expiry time has passed, even if the sweeper's retention is shorter. Services that
// share a table therefore do not delete each other's keys.
func TestSweepUsesPerKeyExpiry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, sweepersRetention := range []time.Duration{0, time.Hour} {
			dsn := testdb.Of(t).DSN(t)
			long := fixture.OpenDB(t, fixture.DBOptions{
				DSN:    dsn,
				Config: idempotency.Config{Sources: map[string]idempotency.SourceConfig{"adyen": {Retention: 60 * fixture.Day}}},
			})
			short := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Retention: time.Hour}})
			sweeping := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Retention: sweepersRetention}})
			for _, db := range []*gorm.DB{long, short} {
				for _, source := range []string{"adyen", "other"} {
					_, err := idempotency.Do(db, source, fmt.Sprint(db == long), nil, fixture.NoopHandler)
					fixture.RequireNoError(t, err)
				}
			}
			for _, step := range []struct {
				age     time.Duration
				expired int64
			}{
				{age: 59 * time.Minute, expired: 0},
				{age: 2 * time.Minute, expired: 2},
				{age: 29 * fixture.Day, expired: 0},
				{age: fixture.Day, expired: 1},
				{age: 29 * fixture.Day, expired: 0},
				{age: fixture.Day, expired: 1},
			} {
				gormtest.AgeKeys(t, long, step.age)
				requireSwept(t, fixture.NewSweeper(t, sweeping, idempotency.SweeperConfig{}), step.expired)
			}
		}
	})
}

// Keys claimed by earlier versions have no expiry time. They are deleted in batches, according to the retention in the
// sweeper's Config, and no other keys are. Only the database's clock matters.
func TestSweepAppliesRetentionToKeysWithoutExpiry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{
			Config: idempotency.Config{Sources: map[string]idempotency.SourceConfig{
				"short":      {Retention: time.Hour},
				"also short": {Retention: time.Hour},
				"long":       {Retention: 90 * fixture.Day},
			}},
			GORM: gorm.Config{NowFunc: func() time.Time { return time.Now().AddDate(1, 0, 0) }},
		})
		retentions := map[string]time.Duration{
			"short":         time.Hour,
			"also short":    time.Hour,
			"long":          90 * fixture.Day,
			"default":       30 * fixture.Day,
			`it's "quoted"`: 30 * fixture.Day,
		}
		for source, retention := range retentions {
			insertKeys(t, db, source, 120, 2*retention, retention+time.Minute)
			insertKeys(t, db, source, 80, retention-time.Minute, 0)
		}
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET expires_at = NULL")
		requireSwept(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 50}), 600)
		for source := range retentions {
			fixture.AssertKeyCount(t, db, source, 80)
		}
	})
}

// Both a batch and a run are bounded. The next run continues with the backlog.
func TestSweepIsBounded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "s", 120, 60*fixture.Day, 31*fixture.Day)
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 10, MaxBatches: 3})
		if deleted, err := sweeper.SweepOnce(t.Context()); err != nil || deleted != 10 {
			t.Errorf("SweepOnce: got %d, %v; want 10", deleted, err)
		}
		for range 3 {
			if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 30 || report.Batches != 3 || report.CaughtUp {
				t.Errorf("Sweep: got %+v, %v; want 30 deleted in 3 batches, not caught up", report, err)
			}
		}
		requireSwept(t, sweeper, 20)
	})
}

// Backfilling counts against the limits, and does not delay the deletion of expired keys that come after the live ones.
func TestBackfillIsBounded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Sources: map[string]idempotency.SourceConfig{"short": {Retention: time.Hour}}}})
		insertKeys(t, db, "live", 100, 20*fixture.Day, 10*fixture.Day)
		insertKeys(t, db, "short", 15, 2*fixture.Day, fixture.Day)
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET expires_at = NULL")
		backfilled := func() int {
			return fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys WHERE expires_at = claimed_at + interval '720 hours'")
		}
		sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 10, MaxBatches: 5})

		for _, want := range []struct {
			deleted    int64
			backfilled int
		}{{deleted: 10, backfilled: 0}, {deleted: 5, backfilled: 5}, {deleted: 0, backfilled: 15}} {
			deleted, err := sweeper.SweepOnce(t.Context())
			if err != nil || deleted != want.deleted || backfilled() != want.backfilled {
				t.Fatalf("SweepOnce: %d deleted, %d backfilled, %v; want %+v", deleted, backfilled(), err, want)
			}
		}
		report, err := sweeper.Sweep(t.Context())
		if err != nil || report.CaughtUp || backfilled() != 65 {
			t.Fatalf("Sweep: %+v, %d backfilled, %v; want 65", report, backfilled(), err)
		}
		requireSwept(t, sweeper, 0)
		if backfilled() != 100 {
			t.Errorf("%d keys were backfilled in the end, want 100", backfilled())
		}
	}, testdb.LegacySchemas)
}

// A run skips a table that another sweeper is working on, and reports that it has not caught up.
func TestSweepSkipsBusyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "s", 10, 60*fixture.Day, 31*fixture.Day)
		other := db.Begin()
		defer other.Rollback()
		fixture.MustExec(t, other, `SELECT pg_advisory_xact_lock(hashtextextended('idempotency sweep', 0) # 'idempotency_keys'::regclass::oid::bigint)`)
		report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		if err != nil || !report.Busy || report.CaughtUp || report.Deleted != 0 {
			t.Errorf("got %+v, %v; want busy", report, err)
		}
	}, testdb.PostgreSQL)
}

// A sweep skips rows that another transaction has locked, and rows that are renewed between its snapshot and its
// deletion. The statement trigger pauses the sweep at that point, before the keys are selected.
func TestSweepSkipsLockedRows(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "s", 20, 60*fixture.Day, 31*fixture.Day)
		const lock = 1732
		fixture.MustExec(t, db, fmt.Sprintf(`CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			PERFORM pg_advisory_xact_lock_shared(%d); RETURN NULL; END $$`, lock))
		fixture.MustExec(t, db, `CREATE TRIGGER pause BEFORE DELETE ON idempotency_keys FOR EACH STATEMENT EXECUTE FUNCTION pause()`)
		renew := func(db *gorm.DB, order string) {
			fixture.MustExec(t, db, `UPDATE idempotency_keys SET expires_at = now() + interval '1 day'
				WHERE event_id IN (SELECT event_id FROM idempotency_keys ORDER BY event_id `+order+` LIMIT 5)`)
		}
		locked := db.Begin()
		gate := db.Begin()
		defer gate.Rollback()
		defer locked.Rollback()
		renew(locked, "ASC")
		fixture.MustExec(t, gate, "SELECT pg_advisory_xact_lock(?)", lock)
		swept := make(chan error)
		go func() {
			report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
			if err == nil && report.Deleted != 10 {
				err = fmt.Errorf("%d keys were deleted, want 10", report.Deleted)
			}
			swept <- err
		}()
		fixture.Eventually(t, "the sweep has begun", func() bool {
			return fixture.QueryValue[bool](t, db, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = ? AND NOT granted)", lock)
		})
		renew(db, "DESC")
		fixture.RequireNoError(t, gate.Commit().Error)
		fixture.RequireNoError(t, <-swept)
		fixture.AssertKeyCount(t, db, "s", 10)
	}, testdb.PostgreSQL)
}

// A key that other rows reference is kept, and does not block the deletion of other keys. That includes deferred
// foreign keys, and cascades to rows that cannot be deleted themselves. The application decides which rows are deleted
// with their key. On MySQL and SQLite the sweep reports the violation instead.
func TestReferencedKeysDoNotBlockSweep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		text := fixture.PerDatabase[string]{Postgres: "text", MySQL: "varbinary(255)", SQLite: "text"}.Of(t)
		createReferrer := "CREATE TABLE refers (s " + text + ", e " + text + ", FOREIGN KEY (s, e) REFERENCES idempotency_keys (source, event_id) "
		createSecondReferrer := "CREATE TABLE further (e " + text + ", FOREIGN KEY (e) REFERENCES refers (e))"
		keysLeft := map[string]int{
			")":                   1,
			"ON DELETE RESTRICT)": 1,
			"ON DELETE CASCADE)":  0,
			"ON DELETE CASCADE, UNIQUE (e)); " + createSecondReferrer: 1,
		}
		if testdb.Of(t).Has(testdb.DeferredConstraints) {
			keysLeft["DEFERRABLE INITIALLY DEFERRED)"] = 1
		}
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			keysLeft[") PARTITION BY LIST (s); CREATE TABLE part PARTITION OF refers DEFAULT"] = 1
		}
		for create, left := range keysLeft {
			t.Run(create, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				insertKeys(t, db, "s", 20, 60*fixture.Day, 40*fixture.Day)
				for statement := range strings.SplitSeq(createReferrer+create, "; ") {
					fixture.MustExec(t, db, statement)
				}
				fixture.MustExec(t, db, "INSERT INTO refers SELECT source, event_id FROM idempotency_keys ORDER BY claimed_at LIMIT 1")
				if strings.Contains(create, "further") {
					fixture.MustExec(t, db, "INSERT INTO further SELECT e FROM refers")
				}
				sweeper := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 7})
				if left > 0 && !testdb.Of(t).Has(testdb.SweepSkipsReferencedKeys) {
					if report, err := sweeper.Sweep(t.Context()); fixture.DriverErrorCode(err) == "" || report.CaughtUp {
						t.Errorf("got %+v, %v; want the foreign key violation", report, err)
					}
					fixture.AssertKeyCount(t, db, "s", 20)
					return
				}
				requireSwept(t, sweeper, int64(20-left))
				fixture.AssertKeyCount(t, db, "s", left)
			})
		}
	})
}

// Run sweeps until its context ends, and then returns nil. It survives an outage, however many sweeps fail.
func TestSweeperRunSurvivesOutage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed fixture.ObservationRecorder
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		insertKeys(t, db, "s", 30, 60*fixture.Day, 31*fixture.Day)
		fixture.MustExec(t, db, "ALTER TABLE idempotency_keys RENAME TO elsewhere")
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() {
			ended <- fixture.NewSweeper(t, db, idempotency.SweeperConfig{Interval: time.Millisecond}).Run(ctx)
		}()
		// A pause that doubled each time would have overflowed.
		fixture.Eventually(t, "a hundred sweeps fail", func() bool { return len(observed.OfKind(idempotency.Swept)) >= 100 })
		fixture.RequireError(t, observed.OfKind(idempotency.Swept)[99].Err, idempotency.ErrSchema)
		fixture.MustExec(t, db, "ALTER TABLE elsewhere RENAME TO idempotency_keys")
		fixture.Eventually(t, "30 keys are observed as swept", func() bool {
			var swept int64
			for _, o := range observed.OfKind(idempotency.Swept) {
				swept += o.Count
			}
			return swept == 30
		})
		cancel()
		fixture.RequireNoError(t, <-ended)
	})
}

// No sweeper configuration can mean "delete everything", and a table with the wrong schema is rejected before anything
// is deleted.
func TestSweeperRejectsInvalidConfigAndSchema(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, config := range []idempotency.SweeperConfig{
			{BatchSize: -1},
			{BatchSize: math.MaxInt},
			{MaxBatches: -1},
			{Pause: -1},
			{Interval: -1},
		} {
			_, err := idempotency.NewSweeper(db, config)
			fixture.RequireError(t, err, idempotency.ErrInvalidConfig)
		}
		tx := db.Begin()
		defer tx.Rollback()
		for _, handle := range []*gorm.DB{nil, tx} {
			_, err := idempotency.NewSweeper(handle, idempotency.SweeperConfig{})
			fixture.RequireError(t, err, idempotency.ErrUnsupported)
		}
		insertKeys(t, db, "s", 10, 60*fixture.Day, 31*fixture.Day)
		dropPrimaryKey := fixture.PerDatabase[string]{
			Postgres: "ALTER TABLE idempotency_keys DROP CONSTRAINT idempotency_keys_pkey",
			MySQL:    "ALTER TABLE idempotency_keys DROP PRIMARY KEY",
			SQLite:   "ALTER TABLE idempotency_keys RENAME TO old; CREATE TABLE idempotency_keys AS SELECT * FROM old",
		}
		fixture.MustExec(t, db, dropPrimaryKey.Of(t))
		_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		fixture.RequireError(t, err, idempotency.ErrSchema)
		fixture.AssertKeyCount(t, db, "s", 10)
	})
}

// A test can backdate keys between two sweeps of the same sweeper.
func TestReusedSweeperFindsBackdatedKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
		fixture.RequireNoError(t, err)
		for _, id := range []string{"one", "two"} {
			fixture.RequireProcessed(t, db, id)
			if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 0 || !report.CaughtUp {
				t.Fatalf("live key: got %+v, %v; want nothing deleted and CaughtUp", report, err)
			}
			gormtest.AgeKeys(t, db, 31*24*time.Hour)
			if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 1 {
				t.Errorf("expired key: got %+v, %v; want 1 deleted", report, err)
			}
		}
	})
}

// A sweep works on tables that the migrations did not create, whose index on expires_at differs.
func TestSweepOfCustomTable(t *testing.T) {
	t.Parallel()
	const columns = `(source TEXT NOT NULL, event_id TEXT NOT NULL, payload_digest BLOB NOT NULL, response_status INTEGER,
		response_header BLOB, response_raw BLOB, claimed_at DATETIME NOT NULL, completed_at DATETIME, expires_at DATETIME,
		PRIMARY KEY (source, event_id))`
	const index = " INDEX idx_idempotency_keys_expires_at"
	testdb.Each(t, func(t *testing.T) {
		changes := fixture.PerDatabase[[]string]{
			Postgres: []string{"ALTER" + index + " RENAME TO other"},
			MySQL: []string{
				"ALTER TABLE idempotency_keys RENAME" + index + " TO `the index`",
				"ALTER TABLE idempotency_keys ALTER" + index + " /*!80000 INVISIBLE*/ /*M! IGNORED*/",
				"ALTER TABLE idempotency_keys DROP" + index,
			},
			SQLite: []string{
				"DROP TABLE idempotency_keys; CREATE TABLE idempotency_keys " + columns + " WITHOUT ROWID",
				"DROP" + index,
			},
		}
		for _, change := range changes.Of(t) {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			fixture.MustExec(t, db, change)
			insertKeys(t, db, "old", 7, 60*fixture.Day, 31*fixture.Day)
			insertKeys(t, db, "live", 2, fixture.Day, 0)
			requireSwept(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 2}), 7)
		}
	})
}

// One batch can have more keys, and more sources, than one statement deletes.
func TestSweepOfManySources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		insertKeys(t, db, "s", 1100, 60*fixture.Day, 31*fixture.Day)
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET source = event_id")
		if deleted, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).SweepOnce(t.Context()); err != nil || deleted != 1100 {
			t.Errorf("got %d, %v; want 1100 deleted", deleted, err)
		}
	})
}

func TestSweeperWarnsOfAnIntervalWithoutAUnit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		for _, interval := range []time.Duration{0, 5, time.Millisecond, 5 * time.Minute} {
			_, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{Interval: interval})
			fixture.RequireNoError(t, err)
		}
		fixture.AssertWarnings(t, logs, "SweeperConfig.Interval is 5ns")
	})
}
