//go:build exhaustive

package migrations_test

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/pressly/goose/v3"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// Each event is processed once, whether it arrives before, during or after the switch. Two processes receive a stream of
// duplicates, and a handler is running when the switch requests its lock. The switch then waits for the handler, and
// deliveries wait for the switch. Plans that were prepared before the switch refer to a table that no longer exists.
func TestExactlyOnceDuringSwitchToPartitions(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	prepareSQL, switchSQL := partitioningScripts(t)
	switchSQL = strings.Replace(switchSQL, "'3s'", "'60s'", 1)
	for name, variant := range map[string]struct {
		mode          pgx.QueryExecMode
		level         sql.IsolationLevel
		planCacheMode string
		handlerErr    error
	}{
		"custom plans":    {mode: pgx.QueryExecModeCacheStatement, planCacheMode: "force_custom_plan"},
		"generic plans":   {mode: pgx.QueryExecModeCacheStatement, planCacheMode: "force_generic_plan", handlerErr: errors.New("failed")},
		"simple protocol": {mode: pgx.QueryExecModeSimpleProtocol, planCacheMode: "auto"},
		"repeatable read": {mode: pgx.QueryExecModeCacheStatement, planCacheMode: "force_generic_plan", level: sql.LevelRepeatableRead},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := withSetting(emptyDatabase(t), "plan_cache_mode", variant.planCacheMode)
			config.DefaultQueryExecMode = variant.mode
			admin := openPool(t, config)
			noError(t, migrations.Up(t.Context(), admin))
			exec(t, admin, "CREATE TABLE orders (event text)")
			// deliver retries an event until it succeeds.
			deliver := func(db *gorm.DB, event string, handle func() error) {
				err := errors.New("not sent")
				for tries := 0; err != nil && idempotency.Retryable(err) && tries < 20; tries++ {
					_, err = idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
						return errors.Join(tx.Exec("INSERT INTO orders VALUES (?)", event).Error, handle())
					}, idempotency.WithTxOptions(&sql.TxOptions{Isolation: variant.level}))
				}
				if err != nil {
					t.Errorf("%s: %v", event, err)
				}
			}
			processes := []*gorm.DB{openWithPlugin(t, config), openWithPlugin(t, config)}
			var all sync.WaitGroup
			switched := make(chan struct{})
			for worker := range 8 {
				all.Go(func() {
					eventsAfterSwitch := 0
					for i := 0; eventsAfterSwitch < 20; i++ {
						deliver(processes[worker%2], fmt.Sprint(i), func() error { return nil })
						select {
						case <-switched:
							eventsAfterSwitch++
						default:
						}
					}
				})
			}
			eventually(t, admin, "(SELECT count(*) FROM orders) > 20")
			exec(t, admin, prepareSQL)

			running := make(chan struct{})
			finish := make(chan error, 1)
			all.Go(func() {
				var handled bool
				deliver(processes[0], "held", func() error {
					if handled {
						return nil
					}
					handled = true
					close(running)
					return <-finish
				})
			})
			<-running
			all.Go(func() {
				defer close(switched)
				if _, err := admin.Exec(switchSQL); err != nil {
					t.Errorf("the switch: %v", err)
				}
			})
			eventually(t, admin, "(SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock') > 4")
			finish <- variant.handlerErr
			all.Wait()
			assertEqual(t, "orders, events, keys", queryLines(t, admin, "SELECT concat(count(*) = count(DISTINCT event), count(*) = (SELECT count(*) FROM idempotency_keys)) FROM orders"), "tt")
			assertEqual(t, "kind of table", queryLines(t, admin, "SELECT relkind::text FROM pg_class WHERE oid = 'idempotency_keys'::regclass"), "p")
		})
	}
}

func openWithPlugin(t *testing.T, config *pgx.ConnConfig) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: openPool(t, config)}), &gorm.Config{Logger: logger.Discard})
	noError(t, err)
	noError(t, db.Use(idempotency.New(idempotency.Config{})))
	return db
}

// Deliveries continue during the build, a second goose run does not disturb it, and a rerun repairs an interrupted one.
func TestGooseIndexesALargeTableConcurrently(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, partitions := range []int{0, 4} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			t.Parallel()
			config := emptyDatabase(t)
			pool := openPool(t, config)
			deliveries := openPool(t, withSetting(config, "lock_timeout", "20s"))
			provider := largeTableWithoutIndex(t, pool, partitions)
			const insert = `INSERT INTO idempotency_keys (source, event_id, payload_digest)
				SELECT 's', md5(random()::text), '' FROM generate_series(1, 100)`
			handler, err := pool.Begin()
			noError(t, err)
			defer handler.Rollback()
			_, err = handler.Exec(insert)
			noError(t, err)
			done := make(chan error, 1)
			up := func() {
				_, err := provider.Up(t.Context())
				done <- err
			}

			go up()
			const building = "FROM pg_stat_progress_create_index WHERE datname = current_database() AND phase LIKE 'waiting%'"
			eventually(t, pool, "EXISTS (SELECT "+building+")")
			exec(t, deliveries, insert)

			dir := t.TempDir()
			_, err = migrations.Export(dir, migrations.WithPartitions(partitions))
			noError(t, err)
			second := gooseProvider(t, pool, os.DirFS(dir), "other_versions")
			_, err = second.ApplyVersion(t.Context(), second.ListSources()[2].Version, true)
			assertErrorContains(t, err, "another session is still building")

			exec(t, pool, "SELECT pg_cancel_backend(pid) "+building)
			assertErrorContains(t, <-done, "canceling statement")

			go up()
			eventually(t, pool, "EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep')")
			exec(t, deliveries, insert)
			noError(t, handler.Commit())
			noError(t, <-done)
			assertEqual(t, "warnings", warnings(t, pool), "")
			indexes := queryLines(t, pool, "SELECT count(*)::text FROM pg_indexes WHERE indexdef LIKE '%(expires_at, claimed_at)'")
			assertEqual(t, "indexes on expires_at", indexes, fmt.Sprint(partitions+1))
		})
	}
}

// largeTableWithoutIndex applies the first two exported migrations around a bulk insert. It returns goose with the
// third one pending, which is exported later and without options, as after an upgrade of the library.
func largeTableWithoutIndex(t *testing.T, pool *sql.DB, partitions int) *goose.Provider {
	t.Helper()
	dir := t.TempDir()
	written, err := migrations.Export(dir, migrations.WithPartitions(partitions))
	noError(t, err)
	noError(t, os.Remove(written[2]))
	_, err = migrations.Export(dir)
	noError(t, err)

	provider := gooseProvider(t, pool, os.DirFS(dir), "goose_db_version")
	_, err = provider.UpByOne(t.Context())
	noError(t, err)
	exec(t, pool, `INSERT INTO idempotency_keys (source, event_id, payload_digest)
		SELECT 's', n::text, convert_to(repeat('x', 1000), 'UTF8') FROM generate_series(1, 9000) AS n`)
	_, err = provider.UpByOne(t.Context())
	noError(t, err)
	if !strings.Contains(warnings(t, pool), "(expires_at, claimed_at)") {
		t.Fatal("the table is too small to need the third migration")
	}
	return provider
}

func warnings(t *testing.T, pool *sql.DB) string {
	t.Helper()
	list, err := migrations.Warnings(t.Context(), pool)
	noError(t, err)
	return strings.Join(list, "\n")
}

func TestEveryMethodCreatesATablePerTenant(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const longName = "Tenant 3f2b8c1e-7a44-4d0b-9c55-0e1f2a3b4c5d" // WithTable accepts neither its length nor its characters.
	for method, migrate := range migrationMethods {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			migrateTenants := func(config *pgx.ConnConfig, opts ...migrations.Option) {
				for _, schema := range []string{"a", `"` + longName + `"`} {
					pool := openPool(t, withSetting(config, "search_path", schema+",public"))
					exec(t, pool, "CREATE SCHEMA "+schema)
					noError(t, migrate(t, pool, opts...))
					noError(t, migrations.Validate(t.Context(), pool, migrations.WithSchemaPerTenant()))
					assertNoWarning(t, pool, opts...)
					exec(t, pool, insertKey) // This fails on a shared table.
				}
			}
			migrateTenants(emptyDatabase(t))
			migrateTenants(emptyDatabase(t), migrations.WithSchemaPerTenant())
			config, _ := installedInPublic(t)
			migrateTenants(config, migrations.WithSchemaPerTenant())
		})
	}
}

// Up rejects existing objects that it cannot turn into a correct table, and leaves them unchanged.
func TestUpRejectsIncompatibleSchemas(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const keys = `CREATE TABLE %s (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id))`
	for name, c := range map[string]struct {
		before        []string
		table         string
		partitions    int
		wantParts     []string
		wantErrSchema bool
	}{
		"a missing schema":       {table: "app.keys", wantParts: []string{`schema "app" does not exist`}},
		"an application's table": {before: []string{`CREATE TABLE keys (id int)`}, wantParts: []string{"already has a table", "WithTable"}, wantErrSchema: true},
		"a key of three columns": {before: []string{`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at))`}, wantParts: []string{"allows duplicate keys"}, wantErrSchema: true},
		"partitions by time": {before: []string{
			`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at)) PARTITION BY RANGE (claimed_at)`,
			`CREATE TABLE today PARTITION OF keys DEFAULT`,
		}, wantParts: []string{"partitioned by range"}, wantErrSchema: true},
		"versions of a dropped table": {before: []string{
			`CREATE TABLE keys_goose_versions (LIKE made.keys_goose_versions INCLUDING ALL)`, `INSERT INTO keys_goose_versions SELECT * FROM made.keys_goose_versions`,
		}, wantParts: []string{"recorded as applied in public.keys_goose_versions", "does not exist"}, wantErrSchema: true},
		"no partitions": {before: []string{fmt.Sprintf(keys, "keys")}, partitions: 2, wantParts: []string{"exists without partitions", "docs/operations.md#partitioning"}},
		"fewer partitions": {before: []string{
			fmt.Sprintf(keys, "keys") + ` PARTITION BY HASH (source, event_id)`,
			`CREATE TABLE a PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)`, `CREATE TABLE b PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 1)`,
		}, partitions: 4, wantParts: []string{"exists with 2 partitions, not 4", "WithPartitions(2)"}},
		"a partition's name": {before: []string{`CREATE TABLE keys_p1 (id int)`}, partitions: 2, wantParts: []string{"already in use: keys_p1"}},
		"an index's name": {before: []string{`CREATE TABLE old (id int)`, `CREATE INDEX idx_keys_claimed_at ON old (id)`},
			wantParts: []string{"already in use: idx_keys_claimed_at"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := openPool(t, emptyDatabase(t))
			exec(t, pool, "CREATE SCHEMA made")
			noError(t, migrations.Up(t.Context(), pool, migrations.WithTable("made.keys")))
			exec(t, pool, c.before...)
			before := queryLines(t, pool, relationsQuery)
			err := migrations.Up(t.Context(), pool, migrations.WithTable(cmp.Or(c.table, "keys")), migrations.WithPartitions(c.partitions))
			assertErrorContains(t, err, append(c.wantParts, "idempotency: migrate up: ")...)
			if errors.Is(err, idempotency.ErrSchema) != c.wantErrSchema {
				t.Errorf("errors.Is(%v, ErrSchema): got %t, want %t", err, !c.wantErrSchema, c.wantErrSchema)
			}
			exec(t, pool, "DROP TABLE IF EXISTS keys_goose_versions, keys_failures")
			assertEqual(t, "relations", queryLines(t, pool, relationsQuery), strings.ReplaceAll(before, "\npublic.keys_goose_versions", ""))
		})
	}
}

// Deliveries continue while a migration waits for a running handler.
func TestDeliveriesContinueWhileUpWaits(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, versions := range map[string]string{
		"a new migration":             "DELETE FROM idempotency_goose_version WHERE version_id >= 2",
		"no versions":                 "DROP TABLE idempotency_goose_version",
		"no versions, renamed before": "DROP TABLE idempotency_goose_version; ALTER INDEX idx_idempotency_keys_claimed_at RENAME TO renamed",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			pool := openPool(t, emptyDatabase(t))
			noError(t, migrations.Up(ctx, pool))
			const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', md5(random()::text), '')"
			exec(t, pool, "ALTER TABLE idempotency_keys DROP COLUMN response_body", versions)
			handler, err := pool.BeginTx(ctx, nil)
			noError(t, err)
			defer handler.Rollback()
			_, err = handler.ExecContext(ctx, insert)
			noError(t, err)
			up := make(chan error, 1)
			go func() { up <- migrations.Up(ctx, pool) }()
			for range 3 {
				eventually(t, pool, "EXISTS (SELECT FROM pg_locks WHERE relation = 'idempotency_keys'::regclass AND mode = 'AccessExclusiveLock' AND NOT granted)")
				_, err = pool.ExecContext(ctx, insert)
				noError(t, err)
			}
			noError(t, handler.Commit())
			noError(t, <-up)
			assertEqual(t, "keys", queryLines(t, pool, "SELECT count(*)::text FROM idempotency_keys"), "4")
		})
	}
}
