package migrations_test

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// The whole protocol works on a partitioned table, even with prepared statements, whose plans cover all partitions.
func TestConformanceOnPartitions(t *testing.T) {
	t.Parallel()
	conformance.Run(t, conformance.Cell{
		Dialector: postgres.Open,
		Gorm:      gorm.Config{PrepareStmt: true},
		Setup: func(t *testing.T, dsn string) string {
			t.Helper()
			config, err := pgx.ParseConfig(dsn)
			noError(t, err)
			pool := openPool(t, config)
			rollBackAll(t, pool)
			noError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(4)))
			return dsn
		},
	})
}

// partitioningScripts returns the two scripts that docs/operations.md gives for partitioning an existing table: the
// preparation, and the transaction that switches tables.
func partitioningScripts(t *testing.T) (prepareSQL, switchSQL string) {
	t.Helper()
	text, err := os.ReadFile("../docs/operations.md")
	noError(t, err)
	_, block, _ := strings.Cut(string(text), "```sql\n-- 1. Beforehand")
	block, _, _ = strings.Cut(block, "```")
	prepareSQL, switchSQL, found := strings.Cut(block, "-- 2. The switch")
	if !found {
		t.Fatal("docs/operations.md has no SQL block for partitioning a table")
	}
	return "--" + prepareSQL, "BEGIN; --" + strings.ReplaceAll(switchSQL, "app_service", "CURRENT_USER") + "COMMIT"
}

// The converted table equals the one that Up would have created. It has the keys as of the switch, including the changes
// since they were copied: new keys, deleted keys, and one that was deleted and claimed again.
func TestPartitioningAnExistingTable(t *testing.T) {
	t.Parallel()
	prepareSQL, switchSQL := partitioningScripts(t)
	converted := openPool(t, withSetting(emptyDatabase(t), "search_path", "app"))
	reference := openPool(t, withSetting(emptyDatabase(t), "search_path", "app"))
	exec(t, converted, "CREATE SCHEMA app")
	exec(t, reference, "CREATE SCHEMA app")
	noError(t, migrations.Up(t.Context(), reference, migrations.WithPartitions(16)))
	noError(t, migrations.Up(t.Context(), converted))
	insert := func(from, to int, response string) {
		exec(t, converted, fmt.Sprintf(`INSERT INTO idempotency_keys
SELECT 's', i::text, sha256(i::text::bytea), 201, '{"A": ["b"]}', '%s', clock_timestamp(), clock_timestamp() FROM generate_series(%d, %d) i`,
			response, from, to))
	}
	const keys = `SELECT k::text FROM idempotency_keys k ORDER BY source, event_id`
	insert(1, 1000, "first")
	exec(t, converted, prepareSQL, `DELETE FROM idempotency_keys WHERE event_id IN ('7', '77')`)
	insert(77, 77, "second")
	insert(1001, 1100, "third")
	before := queryLines(t, converted, keys)
	exec(t, converted, switchSQL)
	assertEqual(t, "keys", queryLines(t, converted, keys), before)
	assertEqual(t, "partitions in use", queryLines(t, converted, "SELECT count(DISTINCT tableoid)::text FROM idempotency_keys"), "16")
	assertEqual(t, "schema", queryLines(t, converted, schemaQuery), queryLines(t, reference, schemaQuery))
	// Up accepts partitions of any name.
	exec(t, converted, "ALTER TABLE idempotency_keys_p3 RENAME TO third", "DROP TABLE idempotency_goose_version")
	noError(t, migrations.Up(t.Context(), converted, migrations.WithPartitions(16)))
}

// Each event is processed once, whether it arrives before, during or after the switch. Two processes receive a stream of
// duplicates, and a handler is running when the switch requests its lock. The switch then waits for the handler, and
// deliveries wait for the switch. Plans that were prepared before the switch refer to a table that no longer exists.
func TestExactlyOnceDuringSwitchToPartitions(t *testing.T) {
	t.Parallel()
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
