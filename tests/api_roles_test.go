package tests

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const switchToAPIRole = "SET LOCAL ROLE authenticated"

// openLikeSupabase returns a database in which the API's roles may use the orders, which record who wrote them.
func openLikeSupabase(t *testing.T) *gorm.DB {
	t.Helper()
	db := openDB(t, dbOptions{})
	mustExec(t, db, testpg.LikeSupabase)
	mustExec(t, db, "ALTER TABLE orders ADD writer text DEFAULT current_user")
	mustExec(t, db, "GRANT ALL ON ALL TABLES IN SCHEMA public TO authenticated; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO authenticated")
	pool, err := db.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
	if queryValue[bool](t, db, "SELECT has_table_privilege('authenticated', 'idempotency_keys', 'SELECT, UPDATE')") {
		t.Fatal("got a key table that the API may use")
	}
	return db
}

func assertOrdersOfAPIRole(t *testing.T, db *gorm.DB, count int) {
	t.Helper()
	got := queryValue[string](t, db, "SELECT count(*) || ' by ' || string_agg(DISTINCT writer, ', ') FROM orders")
	if want := fmt.Sprint(count, " by authenticated"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestHandlerMaySwitchToAnAPIRole(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openLikeSupabase(t)
		for _, id := range []string{"a", "a", "b"} {
			requireNoError(t, enter(db, id, func(tx *gorm.DB) error {
				return errors.Join(tx.Exec(switchToAPIRole).Error, writeOrder(tx))
			}))
		}
		assertOrdersOfAPIRole(t, db, 2)
	}, testdb.PostgreSQL)
}

func TestResponseIsStoredAfterASwitchToAnAPIRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, statement := range []string{switchToAPIRole, "SELECT set_config('role', 'authenticated', true)", `set local role to "authenticated"`} {
			db := openLikeSupabase(t)
			_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				return errors.Join(tx.Exec(statement).Error, placeOrder("evt")(tx))
			})
			requireNoError(t, err)
			requireReplay(t, db, "evt")
			assertOrdersOfAPIRole(t, db, 1)
		}
	}, testdb.PostgreSQL)
}

func TestCallersAPIRoleAppliesAroundEachCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		in.Handle("jobs", func(tx *gorm.DB, _ inbox.Message) error {
			return errors.Join(tx.Exec(switchToAPIRole).Error, writeOrder(tx))
		})
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			mustExec(t, tx, switchToAPIRole)
			requireProcessed(t, tx, "evt")
			requireReplay(t, tx, "evt")
			_, err := idempotency.Do(tx, "s", "failed", nil, func(*gorm.DB) error { return errRollback })
			requireError(t, err, errRollback)
			_, err = idempotency.DoBatch(tx, "s", eventsOf("a", "evt"), placeOrders)
			assertNoError(t, err)
			_, err = idempotency.Lookup(t.Context(), tx, "s", "evt")
			assertNoError(t, err)
			assertNoError(t, idempotency.Forget(t.Context(), tx, "s", "a"))
			assertNoError(t, in.Add(tx, inbox.Message{Source: "jobs", ID: "job"}))
			return writeOrder(tx)
		}))
		requireNoError(t, in.RunOnce(t.Context()))
		assertOrdersOfAPIRole(t, db, 4)
	}, testdb.PostgreSQL)
}

// The session's role may bypass row-level security, so no statement of the application may run while the plugin uses it.
func TestOtherGoroutinesKeepTheAPIRoleDuringANestedCall(t *testing.T) {
	t.Parallel()
	const rounds = 40
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		lookUpRepeatedly := func(tx *gorm.DB) {
			for range rounds {
				_, err := idempotency.Lookup(t.Context(), tx, "s", "absent")
				assertError(t, err, idempotency.ErrKeyNotFound)
			}
		}
		requireNoError(t, viaDo(db, "evt", func(tx *gorm.DB) error {
			mustExec(t, tx, switchToAPIRole)
			var group sync.WaitGroup
			defer group.Wait()
			group.Go(func() { lookUpRepeatedly(tx) })
			for range rounds {
				assertNoError(t, tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error)
			}
			return nil
		}))
		assertOrdersOfAPIRole(t, db, rounds)
	}, testdb.PostgreSQL)
}

func TestOtherGoroutinesKeepTheAPIRoleInTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		// The logger runs after each of the plugin's statements, so it can start a write while the role has been left.
		var writes sync.WaitGroup
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			mustExec(t, tx, switchToAPIRole)
			defer writes.Wait()
			racing := tx.Session(&gorm.Session{Logger: afterStatement{Interface: logger.Discard, run: sync.OnceFunc(func() {
				written := make(chan struct{})
				writes.Go(func() {
					defer close(written)
					assertNoError(t, tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error)
				})
				select {
				case <-written:
				case <-time.After(200 * time.Millisecond): // The write is meant to be blocked.
				}
			})}})
			return in.Add(racing, inbox.Message{Source: "jobs", ID: "job"})
		}))
		assertOrdersOfAPIRole(t, db, 1)
	}, testdb.PostgreSQL)
}

// afterStatement is a logger that calls a function for each statement.
type afterStatement struct {
	logger.Interface

	run func()
}

func (l afterStatement) Trace(context.Context, time.Time, func() (string, int64), error) { l.run() }

func TestRoleIsNotLeftDuringAnotherStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		requireNoError(t, db.Callback().Create().Before("gorm:create").Register("look up", func(tx *gorm.DB) {
			_, err := idempotency.Lookup(t.Context(), tx.Session(&gorm.Session{NewDB: true}), "s", "evt")
			_ = tx.AddError(err)
		}))
		requireSQLState(t, db.Transaction(func(tx *gorm.DB) error {
			mustExec(t, tx, switchToAPIRole)
			return writeOrder(tx)
		}), "42501")
	}, testdb.PostgreSQL)
}

func TestSwitchInsideAFunctionFailsOnlyOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		pool, err := db.DB()
		requireNoError(t, err)
		_, err = pool.ExecContext(t.Context(), "CREATE FUNCTION sign_in() RETURNS text LANGUAGE sql AS $$ SELECT set_config('role', 'authenticated', true) $$")
		requireNoError(t, err)
		handler := func(tx *gorm.DB) error { return errors.Join(tx.Exec("SELECT sign_in()").Error, placeOrder("evt")(tx)) }
		requireSQLState(t, viaDo(db, "evt", handler), "42501")
		requireNoError(t, viaDo(db, "evt", handler))
		assertOrdersOfAPIRole(t, db, 1)
	}, testdb.PostgreSQL)
}

func TestAPIRolesOnCitus(t *testing.T) {
	t.Parallel()
	database := testdb.Citus(t)
	db := openDB(t, dbOptions{dialector: database.Dialector(database.DSN(t))})
	mustExec(t, db, "DO $$ BEGIN CREATE ROLE authenticated; EXCEPTION WHEN duplicate_object THEN END $$")
	mustExec(t, db, "GRANT USAGE ON SCHEMA "+queryValue[string](t, db, "SELECT current_schema()")+" TO authenticated")
	mustExec(t, db, "GRANT ALL ON idempotency_keys TO authenticated")
	pool, err := db.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithSchemaPerTenant()))
	const openShards = `SELECT count(*) FROM run_command_on_shards('idempotency_keys', $$SELECT has_table_privilege('authenticated', '%s', 'SELECT')$$)
WHERE result <> 'f'`
	if count := queryValue[int](t, db, openShards); count > 0 {
		t.Errorf("got %d shards that the API may read, want none", count)
	}

	requireNoError(t, viaDo(db, "evt", func(tx *gorm.DB) error {
		return errors.Join(tx.Exec(switchToAPIRole).Error, idempotency.Respond(tx, 201, "created"))
	}))
	requireNoError(t, viaDo(db, "evt", mustNotRun(t)))
}

func TestCheckSchemaAdvisesNoGrantToAnAPIRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		mustExec(t, openDB(t, dbOptions{dsn: dsn}), testpg.LikeSupabase)
		err := idempotency.CheckSchema(t.Context(), openAsRole(t, "authenticated", dbOptions{dsn: dsn}))
		assertMentions(t, err, "connect as a role that no HTTP API uses")
	}, testdb.PostgreSQL)
}

func TestAutoMigrateRevokesTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, table := range []string{"seen", "public.seen"} {
			db := openDB(t, dbOptions{config: idempotency.Config{Table: table}})
			mustExec(t, db, testpg.LikeSupabase)
			requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
			const query = "SELECT string_agg(DISTINCT grantee, ' ') FROM information_schema.table_privileges WHERE table_name = 'seen' AND grantee <> grantor"
			if got := queryValue[string](t, db, query); got != "service_role" {
				t.Errorf("%s: got privileges for %q, want them only for service_role", table, got)
			}
		}
	}, testdb.PostgreSQL)
}
