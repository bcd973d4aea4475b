package tests

import (
	"database/sql"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// The guarantees hold on a Citus cluster if the table is distributed by event_id. IDEMPOTENCY_TEST_CITUS_DSN is the DSN
// of the coordinator, whose database must have the extension.
func TestCitus(t *testing.T) {
	t.Parallel()
	if os.Getenv("IDEMPOTENCY_TEST_CITUS_DSN") == "" {
		t.Skip("IDEMPOTENCY_TEST_CITUS_DSN names no cluster")
	}
	for name, cell := range map[string]conformance.Cell{
		"defaults":    {Dialector: postgres.Open},
		"PrepareStmt": {Dialector: postgres.Open, Gorm: gorm.Config{PrepareStmt: true}},
		"pipelined":   {Dialector: pipeline.Open},
		"joined":      {Dialector: postgres.Open, Handle: conformance.InTransaction},
	} {
		t.Run(name, func(t *testing.T) {
			cell.Setup = func(t *testing.T, _ string) string { return citusDSN(t) }
			conformance.Run(t, cell)
		})
	}
	t.Run("commit", commitOnCitus)
	t.Run("sweep", sweepOnCitus)
	t.Run("inspect", inspectOnCitus)
}

// citusDSN creates a schema with a distributed key table for the test, and returns its DSN.
func citusDSN(t *testing.T) string {
	t.Helper()
	schema := fmt.Sprintf("test_%d", time.Now().UnixNano())
	dsn := withParameter(os.Getenv("IDEMPOTENCY_TEST_CITUS_DSN"), "search_path", schema)
	pool, err := sql.Open("pgx", dsn)
	requireNoError(t, err)
	exec := func(statement string) {
		_, err := pool.Exec(statement)
		requireNoError(t, err)
	}
	exec("CREATE SCHEMA " + schema)
	t.Cleanup(func() {
		defer pool.Close()
		exec("DROP SCHEMA " + schema + " CASCADE")
	})
	requireNoError(t, migrations.Up(t.Context(), pool))
	exec("SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)")
	requireNoError(t, migrations.Up(t.Context(), pool))
	requireNoError(t, migrations.Validate(t.Context(), pool))
	return dsn
}

// commitOnCitus checks that the workers, which store the keys, do not commit before the coordinator, which stores the
// orders. A serialization failure makes the coordinator's COMMIT fail, as a crash at that moment would.
func commitOnCitus(t *testing.T) {
	db := openDB(t, dbOptions{dialector: postgres.Open(citusDSN(t))})
	requireProcessed(t, db, "forgotten")
	strict := &sql.TxOptions{Isolation: sql.LevelSerializable}
	for name, change := range map[string]func(tx *gorm.DB) error{
		"claim": func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "claimed", nil, placeOrder("claimed"))
			return err
		},
		"forget": func(tx *gorm.DB) error { return idempotency.Forget(t.Context(), tx, "s", "forgotten") },
	} {
		err := db.Transaction(func(tx *gorm.DB) error {
			other := db.Begin(strict)
			defer other.Rollback()
			for _, each := range []*gorm.DB{tx, other} { // Neither transaction sees the other's order.
				mustExec(t, each, "SELECT count(*) FROM orders")
			}
			for _, each := range []*gorm.DB{tx, other} {
				mustExec(t, each, "INSERT INTO orders (event) VALUES ('either')")
			}
			requireNoError(t, change(tx))
			return other.Commit().Error
		}, strict)
		if sqlState(err) != "40001" {
			t.Errorf("%s: got commit error %v, want SQLSTATE 40001", name, err)
		}
	}
	assertNoKey(t, db, "s", "claimed")
	requireReplay(t, db, "forgotten")
}

// sweepOnCitus checks that each source is swept according to its own retention. Distributed rows have no ctid, so they
// are deleted by key.
func sweepOnCitus(t *testing.T) {
	db := openDB(t, dbOptions{
		dialector: postgres.Open(citusDSN(t)),
		config: idempotency.Config{
			Sources: map[string]idempotency.SourceConfig{
				"short": {Retention: time.Hour},
				"long":  {Retention: 60 * 24 * time.Hour},
			},
		},
	})
	mustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at)
		SELECT source, days || ' ' || n, '\x00', at, at FROM generate_series(1, 500) AS n, unnest(ARRAY['short', 'long', 'other']) AS source,
		unnest(ARRAY[0, 1, 31]) AS days, LATERAL (SELECT now() - days * interval '1 day' AS at) AS age`)
	report, err := newSweeper(t, db, idempotency.SweeperConfig{BatchSize: 300, Pause: time.Millisecond}).Sweep(t.Context())
	if err != nil || report.Deleted != 1500 || !report.CaughtUp {
		t.Errorf("got %+v, %v; want 1500 deleted and CaughtUp", report, err)
	}
	const left = `SELECT string_agg(source || ' ' || n, ', ' ORDER BY source)
		FROM (SELECT source, count(*) AS n FROM idempotency_keys GROUP BY source) AS each`
	if got := queryValue[string](t, db, left); got != "long 1500, other 1000, short 500" {
		t.Errorf("got remaining keys %q, want long 1500, other 1000, short 500", got)
	}
}

// inspectOnCitus checks that doctor reports an ordinary key table alongside distributed application tables, which
// carries the same risk in the opposite direction.
func inspectOnCitus(t *testing.T) {
	db := openDB(t, dbOptions{dialector: postgres.Open(citusDSN(t))})
	assertFinding := func(want bool) {
		t.Helper()
		report, err := doctor.Inspect(t.Context(), db)
		requireNoError(t, err)
		found := slices.ContainsFunc(report.Findings, func(f doctor.Finding) bool { return f.Check == "undistributed" })
		if found != want {
			t.Errorf("got undistributed finding %t, want %t; report: %+v", found, want, report)
		}
	}
	if report, err := doctor.Inspect(t.Context(), db); err == nil || !strings.Contains(err.Error(), "citus_shards") {
		t.Errorf("distributed keys: got %+v, %v; want an error that mentions citus_shards", report, err)
	}
	mustExec(t, db, "SELECT undistribute_table('idempotency_keys')")
	assertFinding(false)
	mustExec(t, db, "SELECT create_distributed_table('orders', 'id', shard_count => 4)")
	assertFinding(true)
}
