//go:build exhaustive

package migrations_test

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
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
				for tries := 0; err != nil && idempotency.Decide(err) != idempotency.DeadLetter && tries < 20; tries++ {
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
