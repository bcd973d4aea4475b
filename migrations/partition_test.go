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

// The whole protocol holds on a partitioned table, also with prepared statements, whose plans are of all partitions.
func TestConformanceOnPartitions(t *testing.T) {
	t.Parallel()
	conformance.Run(t, conformance.Cell{
		Dialector: postgres.Open,
		Gorm:      gorm.Config{PrepareStmt: true},
		Setup: func(t *testing.T, dsn string) string {
			t.Helper()
			config, err := pgx.ParseConfig(dsn)
			ok(t, err)
			pool := open(t, config)
			allDown(t, pool)
			ok(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(4)))
			return dsn
		},
	})
}

// growth is what docs/migrations.md tells an operator to run: beforehand, and as the switch's one transaction.
func growth(t *testing.T) (beforehand, theSwitch string) {
	t.Helper()
	text, err := os.ReadFile("../docs/migrations.md")
	ok(t, err)
	_, block, _ := strings.Cut(string(text), "```sql\n-- 1. Beforehand")
	block, _, _ = strings.Cut(block, "```")
	beforehand, theSwitch, found := strings.Cut(block, "-- 2. The switch")
	if !found {
		t.Fatal("the document has no such block")
	}
	return "--" + beforehand, "BEGIN; --" + strings.ReplaceAll(theSwitch, "app_service", "CURRENT_USER") + "COMMIT"
}

// The table that has grown is the one that Up would have made. It has the keys as they are at the switch, with what has
// happened to them since they were copied: new keys, forgotten ones, and one that was forgotten and claimed again.
func TestGrowingATable(t *testing.T) {
	t.Parallel()
	beforehand, theSwitch := growth(t)
	grown, made := open(t, with(emptyDatabase(t), "search_path", "app")), open(t, with(emptyDatabase(t), "search_path", "app"))
	exec(t, grown, "CREATE SCHEMA app")
	exec(t, made, "CREATE SCHEMA app")
	ok(t, migrations.Up(t.Context(), made, migrations.WithPartitions(16)))
	ok(t, migrations.Up(t.Context(), grown))
	insert := func(from, to int, answer string) {
		exec(t, grown, fmt.Sprintf(`INSERT INTO idempotency_keys
SELECT 's', i::text, sha256(i::text::bytea), 201, '{"A": ["b"]}', '%s', clock_timestamp(), clock_timestamp() FROM generate_series(%d, %d) i`,
			answer, from, to))
	}
	const keys = `SELECT k::text FROM idempotency_keys k ORDER BY source, event_id`
	insert(1, 1000, "first")
	exec(t, grown, beforehand, `DELETE FROM idempotency_keys WHERE event_id IN ('7', '77')`)
	insert(77, 77, "second")
	insert(1001, 1100, "third")
	before := query(t, grown, keys)
	exec(t, grown, theSwitch)
	equal(t, "keys", query(t, grown, keys), before)
	equal(t, "partitions in use", query(t, grown, "SELECT count(DISTINCT tableoid)::text FROM idempotency_keys"), "16")
	equal(t, "schema", query(t, grown, schema), query(t, made, schema))
	// Up takes over partitions of any name.
	exec(t, grown, "ALTER TABLE idempotency_keys_p3 RENAME TO third", "DROP TABLE idempotency_goose_version")
	ok(t, migrations.Up(t.Context(), grown, migrations.WithPartitions(16)))
}

// Each event takes effect once, whether it came before the switch, during it or after it. Two processes are under a
// storm of duplicates, and a handler is running when the switch wants its lock: the switch waits for the handler, and
// deliveries for the switch. A plan that was prepared before the switch is for a table that is gone after it.
func TestAStormAcrossTheSwitchTakesEffectOnce(t *testing.T) {
	t.Parallel()
	beforehand, theSwitch := growth(t)
	theSwitch = strings.Replace(theSwitch, "'3s'", "'60s'", 1)
	for name, way := range map[string]struct {
		mode  pgx.QueryExecMode
		level sql.IsolationLevel
		plans string // plan_cache_mode
		fails error  // what becomes of the handler
	}{
		"custom plans":    {mode: pgx.QueryExecModeCacheStatement, plans: "force_custom_plan"},
		"generic plans":   {mode: pgx.QueryExecModeCacheStatement, plans: "force_generic_plan", fails: errors.New("failed")},
		"simple protocol": {mode: pgx.QueryExecModeSimpleProtocol, plans: "auto"},
		"repeatable read": {mode: pgx.QueryExecModeCacheStatement, plans: "force_generic_plan", level: sql.LevelRepeatableRead},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := with(emptyDatabase(t), "plan_cache_mode", way.plans)
			config.DefaultQueryExecMode = way.mode
			admin := open(t, config)
			ok(t, migrations.Up(t.Context(), admin))
			exec(t, admin, "CREATE TABLE orders (event text)")
			// deliver sends an event until it is told that the event was received.
			deliver := func(db *gorm.DB, event string, handle func() error) {
				err := errors.New("not sent")
				for tries := 0; err != nil && idempotency.Retryable(err) && tries < 20; tries++ {
					_, err = idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
						return errors.Join(tx.Exec("INSERT INTO orders VALUES (?)", event).Error, handle())
					}, idempotency.WithTxOptions(&sql.TxOptions{Isolation: way.level}))
				}
				if err != nil {
					t.Errorf("%s: %v", event, err)
				}
			}
			processes := []*gorm.DB{process(t, config), process(t, config)}
			var all sync.WaitGroup
			switched := make(chan struct{})
			for worker := range 8 {
				all.Go(func() {
					for i, more := 0, 20; more > 0; i++ {
						deliver(processes[worker%2], fmt.Sprint(i), func() error { return nil })
						select {
						case <-switched:
							more--
						default:
						}
					}
				})
			}
			eventually(t, admin, "(SELECT count(*) FROM orders) > 20")
			exec(t, admin, beforehand)

			running, finish := make(chan struct{}), make(chan error, 1)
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
				if _, err := admin.Exec(theSwitch); err != nil {
					t.Errorf("the switch: %v", err)
				}
			})
			eventually(t, admin, "(SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock') > 4")
			finish <- way.fails
			all.Wait()
			equal(t, "orders, events, keys", query(t, admin, "SELECT concat(count(*) = count(DISTINCT event), count(*) = (SELECT count(*) FROM idempotency_keys)) FROM orders"), "tt")
			equal(t, "kind of table", query(t, admin, "SELECT relkind::text FROM pg_class WHERE oid = 'idempotency_keys'::regclass"), "p")
		})
	}
}

func process(t *testing.T, config *pgx.ConnConfig) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: open(t, config)}), &gorm.Config{Logger: logger.Discard})
	ok(t, err)
	ok(t, db.Use(idempotency.New(idempotency.Config{})))
	return db
}
