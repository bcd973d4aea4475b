package claims

import (
	"context"
	"database/sql"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/tickets"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// The guarantees hold on a Citus cluster if the table is distributed by event_id. See testdb.Citus.
func TestCitus(t *testing.T) {
	t.Parallel()
	citus := testdb.Citus(t)
	for name, cell := range map[string]conformance.Cell{
		"defaults":    {Dialector: postgres.Open},
		"PrepareStmt": {Dialector: postgres.Open, Gorm: gorm.Config{PrepareStmt: true}},
		"pipelined":   {Dialector: pipeline.Open},
		"joined":      {Dialector: postgres.Open, Handle: conformance.InTransaction},
	} {
		t.Run(name, func(t *testing.T) {
			cell.Setup = func(t *testing.T, _ string) string { return citus.DSN(t) }
			conformance.Run(t, cell)
		})
	}
	t.Run("commit", commitOnCitus)
	t.Run("held", heldKeysOnCitus)
	t.Run("held without locks", unlockedKeysOnCitus)
	t.Run("earlier ID", earlierIDOnCitus)
	t.Run("long transaction", longTransactionOnCitus)
	t.Run("sweep", sweepOnCitus)
	t.Run("failures", failuresOnCitus)
	t.Run("inspect", inspectOnCitus)
	t.Run("page", pageOnCitus)
	t.Run("upgrade", upgradeOnCitus)
	t.Run("tenants", tenantsOnCitus)
}

func openCitus(t *testing.T) *gorm.DB {
	t.Helper()
	return fixture.OpenDB(t, fixture.DBOptions{Dialector: postgres.Open(testdb.Citus(t).DSN(t))})
}

// earlierIDOnCitus checks that the claim tries the lock of an earlier ID on the coordinator, where its holder has it.
func earlierIDOnCitus(t *testing.T) {
	db := openCitus(t)
	sender := fixture.TrustedSender
	sender.EarlierID = func(_ http.Header, body []byte) (string, error) { return "earlier " + string(body), nil }
	for _, level := range []sql.IsolationLevel{sql.LevelDefault, sql.LevelRepeatableRead} {
		process := func(id string, handler func(*gorm.DB) error) error {
			event := webhook.Event{ID: id, Body: []byte(id)}
			_, err := webhook.Process(db, sender, event, handler, idempotency.WithTxOptions(&sql.TxOptions{Isolation: level}))
			return err
		}
		held := "held " + level.String()
		holder := fixture.HoldKey(t, db, "s", "earlier "+held, []byte(held))
		fixture.AssertError(t, process(held, fixture.MustNotRun(t)), idempotency.ErrInFlight)
		holder.Release(nil)
		fixture.AssertNoError(t, process(held, fixture.MustNotRun(t)))

		fresh := "né " + level.String()
		fixture.AssertNoError(t, process(fresh, fixture.PlaceOrder(fresh)))
		fixture.AssertNoError(t, process(fresh, fixture.MustNotRun(t)))
		fixture.AssertOrderCount(t, db, fresh, 1)
	}
}

// commitOnCitus checks that the workers, which store the keys, do not commit before the coordinator, which stores the
// orders. A serialization failure makes the coordinator's COMMIT fail, as a crash at that moment would.
func commitOnCitus(t *testing.T) {
	db := openCitus(t)
	fixture.RequireProcessed(t, db, "forgotten")
	strict := &sql.TxOptions{Isolation: sql.LevelSerializable}
	for name, change := range map[string]func(tx *gorm.DB) error{
		"claim": func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "claimed", nil, fixture.PlaceOrder("claimed"))
			return err
		},
		"batch": func(tx *gorm.DB) error {
			_, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("batched"), fixture.PlaceOrders)
			return err
		},
		"forget": func(tx *gorm.DB) error { return idempotency.Forget(t.Context(), tx, "s", "forgotten") },
	} {
		err := db.Transaction(func(tx *gorm.DB) error {
			other := db.Begin(strict)
			defer other.Rollback()
			for _, each := range []*gorm.DB{tx, other} { // Neither transaction sees the other's order.
				fixture.MustExec(t, each, "SELECT count(*) FROM orders")
			}
			for _, each := range []*gorm.DB{tx, other} {
				fixture.MustExec(t, each, "INSERT INTO orders (event) VALUES ('either')")
			}
			fixture.RequireNoError(t, change(tx))
			return other.Commit().Error
		}, strict)
		if fixture.SQLState(err) != "40001" {
			t.Errorf("%s: got commit error %v, want SQLSTATE 40001", name, err)
		}
	}
	fixture.AssertNoKey(t, db, "s", "claimed")
	fixture.AssertNoKey(t, db, "s", "batched")
	fixture.RequireReplay(t, db, "forgotten")
}

// tenantsOnCitus runs the statements that resolve the search path, with a distributed table in each of two schemas.
func tenantsOnCitus(t *testing.T) {
	db := openCitus(t)
	tenant := openCitus(t)
	pool, err := tenant.DB()
	fixture.RequireNoError(t, err)
	script, err := migrations.SQL(migrations.WithSchemaPerTenant())
	fixture.RequireNoError(t, err)
	_, err = pool.ExecContext(t.Context(), script)
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithSchemaPerTenant()))
	fixture.RequireNoError(t, migrations.Validate(t.Context(), pool, migrations.WithSchemaPerTenant()))

	schema := fixture.QueryValue[string](t, tenant, "SELECT current_schema()")
	fixture.RequireError(t, db.Transaction(func(tx *gorm.DB) error {
		fixture.RequireNoError(t, fixture.ViaDo(tx, "first", func(tx *gorm.DB) error { return tx.Exec("SET LOCAL search_path TO " + schema).Error }))
		return fixture.ViaDo(tx, "second", fixture.MustNotRun(t))
	}), idempotency.ErrUnsupported)
}

// sweepOnCitus checks that each source is swept according to its own retention. Distributed rows have no ctid, so they
// are deleted by key.
func sweepOnCitus(t *testing.T) {
	db := fixture.OpenDB(t, fixture.DBOptions{
		Dialector: postgres.Open(testdb.Citus(t).DSN(t)),
		Config: idempotency.Config{
			Sources: map[string]idempotency.SourceConfig{
				"short": {Retention: time.Hour},
				"long":  {Retention: 60 * 24 * time.Hour},
			},
		},
	})
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at)
		SELECT source, days || ' ' || n, '\x00', at, at FROM generate_series(1, 500) AS n, unnest(ARRAY['short', 'long', 'other']) AS source,
		unnest(ARRAY[0, 1, 31]) AS days, LATERAL (SELECT now() - days * interval '1 day' AS at) AS age`)
	report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{BatchSize: 300, Pause: time.Millisecond}).Sweep(t.Context())
	if err != nil || report.Deleted != 1500 || !report.CaughtUp {
		t.Errorf("got %+v, %v; want 1500 deleted and CaughtUp", report, err)
	}
	const left = `SELECT string_agg(source || ' ' || n, ', ' ORDER BY source)
		FROM (SELECT source, count(*) AS n FROM idempotency_keys GROUP BY source) AS each`
	if got := fixture.QueryValue[string](t, db, left); got != "long 1500, other 1000, short 500" {
		t.Errorf("got remaining keys %q, want long 1500, other 1000, short 500", got)
	}
}

// inspectOnCitus checks that doctor reports an ordinary key table alongside distributed application tables, which
// carries the same risk in the opposite direction.
func inspectOnCitus(t *testing.T) {
	db := openCitus(t)
	assertFinding := func(want bool) {
		t.Helper()
		report, err := doctor.Inspect(t.Context(), db)
		fixture.RequireNoError(t, err)
		found := slices.ContainsFunc(report.Findings, func(f doctor.Finding) bool { return f.Check == "undistributed" })
		if found != want {
			t.Errorf("got undistributed finding %t, want %t; report: %+v", found, want, report)
		}
	}
	assertFinding(false)
	fixture.MustExec(t, db, "SELECT undistribute_table('idempotency_keys')")
	fixture.MustExec(t, db, "SELECT create_distributed_table('orders', 'id', shard_count => 4)")
	assertFinding(true)
}

// heldKeysOnCitus checks that a batch that has not committed blocks neither another batch nor a sweep, and that Replay
// sees its locks, which are on the coordinator.
func heldKeysOnCitus(t *testing.T) {
	db := openCitus(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	events := fixture.NumberedEvents(40) // Each half has keys in several shards.
	holder := db.Begin()
	defer holder.Rollback()
	_, err := idempotency.DoBatch(holder, "s", events[:20], fixture.PlaceOrders)
	fixture.RequireNoError(t, err)

	_, err = idempotency.Replay(db.WithContext(ctx), "s", events[0].ID, events[0].Body, idempotency.WithWait(0))
	fixture.AssertError(t, err, idempotency.ErrInFlight)
	_, err = idempotency.DoBatch(db.WithContext(ctx), "s", events[20:], fixture.PlaceOrders)
	fixture.AssertNoError(t, err)
	_, err = fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(ctx)
	fixture.AssertNoError(t, err)

	fixture.RequireNoError(t, holder.Commit().Error)
	fixture.AssertAppliedOnce(t, db, events)
}

// unlockedKeysOnCitus checks that the wait for a key is bounded on the workers too, if its holder has no advisory lock.
func unlockedKeysOnCitus(t *testing.T) {
	db := withHangLimit(t, openCitus(t))
	holder := holdWithoutLocks(t, db, "single", "batched")

	var calls sync.WaitGroup
	calls.Go(func() {
		_, err := idempotency.Do(db, "s", "single", nil, fixture.MustNotRun(t), idempotency.WithWait(0))
		fixture.AssertError(t, err, idempotency.ErrInFlight)
	})
	calls.Go(func() {
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("free", "batched"), fixture.PlaceOrders, idempotency.WithWait(0))
		fixture.AssertError(t, err, idempotency.ErrInFlight)
	})
	fixture.RequireProcessed(t, db, "unrelated")
	calls.Wait()

	fixture.RequireNoError(t, holder.Commit().Error)
	fixture.RequireReplay(t, db, "single")
}

// longTransactionOnCitus checks the claims of a transaction that has more keys than it may lock.
func longTransactionOnCitus(t *testing.T) {
	db := openCitus(t)
	const lockTableSize = "SELECT current_setting('max_connections')::int * current_setting('max_locks_per_transaction')::int"
	events := fixture.PrefixedEvents("e", fixture.QueryValue[int](t, db, lockTableSize)/2)
	fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
		_, err := idempotency.DoBatch(tx, "s", events, acceptBatch)
		fixture.RequireProcessed(t, tx, "single")
		return err
	}))
	fixture.RequireReplay(t, db, events[len(events)-1].ID)
	fixture.RequireReplay(t, db, "single")
}

// failuresOnCitus checks that failures are written, listed and swept wherever Citus keeps the two tables.
func failuresOnCitus(t *testing.T) {
	const colocate = "SELECT create_distributed_table('idempotency_keys_failures', 'event_id', colocate_with => 'idempotency_keys');"
	for name, layout := range map[string]string{
		"ordinary":      "",
		"managed":       "SELECT citus_add_local_table_to_metadata('idempotency_keys_failures')",
		"colocated":     colocate,
		"by source":     "SELECT create_distributed_table('idempotency_keys_failures', 'source', shard_count => 3)",
		"reference":     "SELECT create_reference_table('idempotency_keys_failures')",
		"ordinary keys": colocate + "SELECT undistribute_table('idempotency_keys')",
	} {
		t.Run(name, func(t *testing.T) {
			db := openCitus(t)
			if layout != "" {
				fixture.MustExec(t, db, layout)
			}
			checkShardedFailures(t, db)
		})
	}
}

// checkShardedFailures hides two unresolved failures behind more resolved ones than one statement reads.
func checkShardedFailures(t *testing.T, db *gorm.DB) {
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, completed_at)
		SELECT 's', 'resolved ' || n, '', now() FROM generate_series(1, 1500) AS n`)
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys_failures
		SELECT 's', 'resolved ' || n, 1, now(), now(), 'failed' FROM generate_series(1, 1500) AS n`)
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys_failures VALUES ('s', 'expired', 1, '2020-01-01', '2020-01-01', 'failed')`)

	keys := backends.New(store.Table{Name: store.DefaultTable})["postgres"]
	at := time.Now().Add(-time.Hour)
	failure := store.Failure{Key: store.Key{Source: "s", EventID: "é"}, Times: 1, First: at, Last: at, Reason: "failed"}
	for range 2 {
		fixture.RequireNoError(t, keys.Failures().WriteFailures(t.Context(), db.ConnPool, []store.Failure{failure}))
	}
	trimmed, err := keys.Failures().TrimFailures(t.Context(), keys.Failures().WithLockTimeout(db.ConnPool, time.Minute))
	if trimmed != 0 || err != nil {
		t.Errorf("TrimFailures: got %d, %v; want 0, nil", trimmed, err)
	}
	listed, err := keys.Admin(db).ListFailures(t.Context(), store.Filter{Limit: 10})
	fixture.RequireNoError(t, err)
	if len(listed) != 2 || listed[0].Key != failure.Key || listed[0].Times != 2 || listed[1].Key.EventID != "expired" {
		t.Errorf("got the failures %+v, want é twice and expired", listed)
	}

	_, err = fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
	fixture.RequireNoError(t, err)
	if left := fixture.QueryValue[string](t, db, "SELECT string_agg(event_id, ',') FROM idempotency_keys_failures"); left != "é" {
		t.Errorf("got the failures %.100q after a sweep, want é", left)
	}
}

func pageOnCitus(t *testing.T) {
	db := openCitus(t)
	fixture.RequireProcessed(t, db, "committed")
	fixture.MustExec(t, db, `INSERT INTO idempotency_keys_failures VALUES ('s', 'lost', 1, now(), now(), 'no customer')`)
	holder := db.Begin()
	defer holder.Rollback()
	_, err := idempotency.Do(holder, "s", "held", nil, fixture.PlaceOrder("held"))
	fixture.RequireNoError(t, err)

	for target, want := range map[string]string{
		"/":           "committed",
		"/?source=s":  "committed",
		"/?id=commit": "committed",
		"/?id=mitte":  "committed",
		"/?id=held":   "backend ",
		"/?id=lost":   "no customer",
		"/?failed":    "lost",
	} {
		response := httptest.NewRecorder()
		tickets.Handler(db).ServeHTTP(response, httptest.NewRequest(http.MethodGet, target, nil))
		if response.Code != http.StatusOK || !strings.Contains(response.Body.String(), want) {
			t.Errorf("%s: got status %d, want 200 and %q in:\n%s", target, response.Code, want, response.Body)
		}
	}
}

// upgradeOnCitus distributes the table before migration 2, which must leave its index to the concurrent build.
func upgradeOnCitus(t *testing.T) {
	db := fixture.OpenDB(t, fixture.DBOptions{Dialector: postgres.Open(testdb.CitusSchema(t))})
	fixture.MustExec(t, db, firstMigration(t))
	fixture.MustExec(t, db, "SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)")
	fixture.RequireError(t, fixture.ViaDo(db, "kept", fixture.MustNotRun(t)), idempotency.ErrSchema)

	fixture.MustExec(t, db, "ALTER TABLE idempotency_keys ADD COLUMN expires_at timestamptz") // Only to store two keys.
	fixture.RequireProcessed(t, db, "kept")
	fixture.RequireProcessed(t, db, "expired")
	fixture.MustExec(t, db, "ALTER TABLE idempotency_keys DROP COLUMN expires_at")
	fixture.MustExec(t, db, "UPDATE idempotency_keys SET claimed_at = '2020-01-01' WHERE event_id = 'expired'")
	assertIndexIsBuiltConcurrently(t, db)

	report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
	if err != nil || report.Deleted != 1 {
		t.Errorf("got %+v, %v; want 1 deleted", report, err)
	}
	fixture.RequireReplay(t, db, "kept")
}
