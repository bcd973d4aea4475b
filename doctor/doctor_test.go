//go:build exhaustive

package doctor_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// insert returns a statement that adds keys with a retention of 30 days, whose ages are spread evenly over the given
// days.
func insert(source string, keys, days int) string {
	return fmt.Sprintf(`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
		SELECT '%s', n::text, '', at, at, at + interval '30 days'
		FROM generate_series(1, %d) AS n, LATERAL (SELECT now() - interval '%d days' * n / %[2]d AS at) AS age;`, source, keys, days)
}

// A table in normal use has no findings. Each problem has its own finding, with a remedy and a heading in the runbook.
func TestInspect(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	runbook, err := os.ReadFile("../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	const brin = "idx_idempotency_keys_claimed_at"
	const incomplete = "idx_idempotency_keys_incomplete"
	const createBrin = "CREATE INDEX CONCURRENTLY " + brin + " ON public.idempotency_keys USING brin (claimed_at) WITH (autosummarize = true)"
	const oddTimes = `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at)
		SELECT 'x', at, '', at::timestamptz, now() FROM unnest(ARRAY['infinity', '294276-12-31 23:59:59', '2999-01-01']) AS at;`
	partitioned := `DROP TABLE idempotency_keys;
		CREATE TABLE idempotency_keys (LIKE healthy INCLUDING DEFAULTS, PRIMARY KEY (source, event_id)) PARTITION BY HASH (source, event_id);
		CREATE TABLE part PARTITION OF idempotency_keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)`
	const hourLater = `DO $$ BEGIN EXECUTE 'CREATE OR REPLACE VIEW pg_catalog.pg_stat_activity AS ' || replace(
		pg_get_viewdef('pg_catalog.pg_stat_activity'::regclass), 's.xact_start', 's.xact_start - interval ''1 hour'' AS xact_start'); END $$;`
	for name, test := range map[string]struct {
		change string

		// want has parts of the only finding's check, severity, message and remedy, separated by "|". It is empty if the
		// table is healthy.
		want string
	}{
		"healthy": {},
		"no table": {
			change: "DROP TABLE idempotency_keys",
			want:   "schema critical|does not exist|migrations.Up",
		},
		"no primary key": {
			change: "ALTER TABLE idempotency_keys DROP CONSTRAINT idempotency_keys_pkey",
			want:   "schema critical|no usable unique constraint",
		},
		"no BRIN index": {
			change: "DROP INDEX " + brin,
			want:   "missing-index warning|" + createBrin,
		},
		"a B-tree instead of BRIN": {
			change: "DROP INDEX " + brin + "; CREATE INDEX ON idempotency_keys (claimed_at)",
			want:   "missing-index warning|" + createBrin,
		},
		"an invalid index": {
			change: "UPDATE pg_index SET indisvalid = false WHERE indexrelid = '" + brin + "'::regclass",
			want:   "missing-index warning|DROP INDEX CONCURRENTLY public." + brin + "; " + createBrin,
		},
		"no index on expiry times": {
			change: "DROP INDEX idx_idempotency_keys_expires_at",
			want:   "missing-index warning|ON public.idempotency_keys (expires_at, claimed_at)",
		},
		"no partial index": {
			change: "DROP INDEX " + incomplete,
			want:   "missing-index warning|public.idempotency_keys (claimed_at) WHERE completed_at IS NULL",
		},
		"partitions without indexes": {
			change: partitioned,
			want:   "missing-index warning|ON public.part USING brin|ON public.part (claimed_at)",
		},
		"an incomplete claim": {
			change: "UPDATE idempotency_keys SET completed_at = NULL WHERE event_id = '7'",
			want:   `incomplete-claims warning|event "7" of source "shop"`,
		},
		"a delivery that hangs": {
			change: hourLater,
			want:   "long-holder warning|: backend |, idle in transaction, started 20|pg_terminate_backend",
		},
		"a duplicate in a long job": {change: hourLater + insert("held", 1, 1)},
		"expired keys": {
			change: insert("old", 3000, 60),
			want:   `overdue-keys warning|1,4|of 13,000. Source "old" has the most|Sweeper`,
		},
		"expired less than a day ago": {
			change: insert("old", 100, 30) + "UPDATE idempotency_keys SET expires_at = expires_at - interval '20 hours' WHERE source = 'old'",
		},
		"expired keys from an earlier version": {
			change: insert("old", 3000, 60) + "UPDATE idempotency_keys SET expires_at = NULL WHERE source = 'old'",
			want:   "overdue-keys warning|1,4|of 13,000",
		},
		"keys with a longer retention": {
			change: insert("old", 3000, 60) + "UPDATE idempotency_keys SET expires_at = now() + interval '1 day' WHERE source = 'old'",
		},
		"another program's DELETE": {
			change: oddTimes + "DELETE FROM idempotency_keys WHERE claimed_at < now() - interval '7 days'",
			want:   "deleted-early critical|7|retention is 30 days|will be reprocessed",
		},
		"extreme claim times": {change: oddTimes},
		"few keys in a large table": {change: `TRUNCATE idempotency_keys;
			INSERT INTO idempotency_keys (source, event_id, payload_digest)
			SELECT 'big', n::text, convert_to(repeat('x', 1500), 'UTF8') FROM generate_series(1, 10000) AS n;` +
			insert("shop", 300, 30) + `DELETE FROM idempotency_keys WHERE source = 'big'; ANALYZE idempotency_keys`},
		"other tables are distributed": {
			change: `CREATE TABLE pg_dist_partition (logicalrelid regclass, colocationid int, repmodel "char");
			ALTER TABLE pg_dist_partition SET SCHEMA pg_catalog;
			INSERT INTO pg_dist_partition VALUES ('healthy', 1, 's')`,
			want: "undistributed warning|create_distributed_table",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := gormtest.Open(t)
			const prepare = "ALTER TABLE idempotency_keys SET (autovacuum_enabled = off); " +
				"CREATE TABLE healthy (LIKE idempotency_keys);"
			if err := db.Exec(prepare + insert("shop", 10_000, 30) + "ANALYZE idempotency_keys;" + test.change).Error; err != nil {
				t.Fatal(err)
			}
			delivery := db.Begin()
			defer delivery.Rollback()
			_, _ = idempotency.Do(delivery, "held", "1", nil, func(*gorm.DB) error { return nil }) // It fails on some of the tables.
			report, err := doctor.Inspect(t.Context(), db)
			if err != nil {
				t.Fatal(err)
			}
			var found string
			for _, f := range report.Findings {
				found += fmt.Sprintln(f.Check, f.Severity, f.Message, f.Remedy)
				if !strings.Contains(string(runbook), "\n### "+f.Check+"\n") {
					t.Errorf("docs/operations.md has no heading for %s", f.Check)
				}
			}
			wantFindings := 1
			if test.want == "" {
				wantFindings = 0
			}
			if len(report.Findings) != wantFindings {
				t.Errorf("got %d findings, want %d:\n%s", len(report.Findings), wantFindings, found)
			}
			for part := range strings.SplitSeq(test.want, "|") {
				if !strings.Contains(found, part) {
					t.Errorf("got %q, want it to contain %q", found, part)
				}
			}
		})
	}
}

// A check that cannot run is an error, not a healthy report.
func TestInspectErrors(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	db := gormtest.Open(t)
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	bare, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}))
	if err != nil {
		t.Fatal(err)
	}
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	tx := db.Begin()
	defer tx.Rollback()
	if err := tx.Exec("LOCK TABLE idempotency_keys").Error; err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]struct {
		ctx  context.Context
		db   *gorm.DB
		want error // Nil accepts any error.
	}{
		"without the plugin": {
			ctx:  t.Context(),
			db:   bare,
			want: idempotency.ErrNotRegistered,
		},
		"in a transaction": {
			ctx:  t.Context(),
			db:   tx,
			want: gorm.ErrInvalidTransaction,
		},
		"the context is canceled": {
			ctx:  canceled,
			db:   db,
			want: context.Canceled,
		},
		"the table is locked": {
			ctx: t.Context(),
			db:  db,
		},
	} {
		report, err := doctor.Inspect(test.ctx, test.db)
		if err == nil || report != nil {
			t.Errorf("%s: got %+v, %v, want an error and no report", name, report, err)
		}
		if test.want != nil && !errors.Is(err, test.want) {
			t.Errorf("%s: got %v, want %v", name, err, test.want)
		}
	}
}
