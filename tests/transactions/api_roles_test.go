package transactions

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

const switchToAPIRole = "SET LOCAL ROLE authenticated"

// openLikeSupabase returns a database in which the API's roles may use the orders, which record who wrote them.
func openLikeSupabase(t *testing.T) *gorm.DB {
	t.Helper()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	fixture.MustExec(t, db, testpg.LikeSupabase)
	fixture.MustExec(t, db, "ALTER TABLE orders ADD writer text DEFAULT current_user")
	fixture.MustExec(t, db, "GRANT ALL ON ALL TABLES IN SCHEMA public TO authenticated; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO authenticated")
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
	if fixture.QueryValue[bool](t, db, "SELECT has_table_privilege('authenticated', 'idempotency_keys', 'SELECT, UPDATE')") {
		t.Fatal("got a key table that the API may use")
	}
	return db
}

func assertOrdersOfAPIRole(t *testing.T, db *gorm.DB, count int) {
	t.Helper()
	got := fixture.QueryValue[string](t, db, "SELECT count(*) || ' by ' || string_agg(DISTINCT writer, ', ') FROM orders")
	if want := fmt.Sprint(count, " by authenticated"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestHandlerMaySwitchToAnAPIRole(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := openLikeSupabase(t)
		for _, id := range []string{"a", "a", "b"} {
			fixture.RequireNoError(t, enter(db, id, func(tx *gorm.DB) error {
				return errors.Join(tx.Exec(switchToAPIRole).Error, fixture.WriteOrder(tx))
			}))
		}
		assertOrdersOfAPIRole(t, db, 2)
	}, testdb.PostgreSQL)
}

func TestSettleDeletesMessagesInSpiteOfAnAPIRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: "evt"}))
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, switchToAPIRole)
			_, err := idempotency.Settle(t.Context(), tx, "s", "evt")
			return errors.Join(err, fixture.WriteOrder(tx))
		}))
		assertOrdersOfAPIRole(t, db, 1)
		if left := fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_inbox"); left != 0 {
			t.Errorf("got %d messages, want none", left)
		}
	}, testdb.PostgreSQL)
}

func TestResponseIsStoredAfterASwitchToAnAPIRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, statement := range []string{switchToAPIRole, "SELECT set_config('role', 'authenticated', true)", `set local role to "authenticated"`} {
			db := openLikeSupabase(t)
			_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				return errors.Join(tx.Exec(statement).Error, fixture.PlaceOrder("evt")(tx))
			})
			fixture.RequireNoError(t, err)
			fixture.RequireReplay(t, db, "evt")
			assertOrdersOfAPIRole(t, db, 1)
		}
	}, testdb.PostgreSQL)
}

func TestCallersAPIRoleAppliesAroundEachCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		in.Handle("jobs", func(tx *gorm.DB, _ inbox.Message) error {
			return errors.Join(tx.Exec(switchToAPIRole).Error, fixture.WriteOrder(tx))
		})
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, switchToAPIRole)
			fixture.RequireProcessed(t, tx, "evt")
			fixture.RequireReplay(t, tx, "evt")
			_, err := idempotency.Do(tx, "s", "failed", nil, func(*gorm.DB) error { return fixture.ErrRollback })
			fixture.RequireError(t, err, fixture.ErrRollback)
			_, err = idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "evt"), fixture.PlaceOrders)
			fixture.AssertNoError(t, err)
			_, err = idempotency.Lookup(t.Context(), tx, "s", "evt")
			fixture.AssertNoError(t, err)
			fixture.AssertNoError(t, idempotency.Forget(t.Context(), tx, "s", "a"))
			fixture.AssertNoError(t, in.Add(tx, inbox.Message{Source: "jobs", ID: "job"}))
			return fixture.WriteOrder(tx)
		}))
		fixture.RequireNoError(t, in.RunOnce(t.Context()))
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
				fixture.AssertError(t, err, idempotency.ErrKeyNotFound)
			}
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "evt", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, switchToAPIRole)
			var group sync.WaitGroup
			defer group.Wait()
			group.Go(func() { lookUpRepeatedly(tx) })
			for range rounds {
				fixture.AssertNoError(t, tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error)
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
		fixture.RequireNoError(t, err)
		// The logger runs after each of the plugin's statements, so it can start a write while the role has been left.
		var writes sync.WaitGroup
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, switchToAPIRole)
			defer writes.Wait()
			racing := tx.Session(&gorm.Session{Logger: afterStatement{Interface: logger.Discard, run: sync.OnceFunc(func() {
				written := make(chan struct{})
				writes.Go(func() {
					defer close(written)
					fixture.AssertNoError(t, tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error)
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
		fixture.RequireNoError(t, db.Callback().Create().Before("gorm:create").Register("look up", func(tx *gorm.DB) {
			_, err := idempotency.Lookup(t.Context(), tx.Session(&gorm.Session{NewDB: true}), "s", "evt")
			_ = tx.AddError(err)
		}))
		fixture.RequireSQLState(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, switchToAPIRole)
			return fixture.WriteOrder(tx)
		}), "42501")
	}, testdb.PostgreSQL)
}

func TestSwitchInsideAFunctionFailsOnlyOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openLikeSupabase(t)
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		_, err = pool.ExecContext(t.Context(), "CREATE FUNCTION sign_in() RETURNS text LANGUAGE sql AS $$ SELECT set_config('role', 'authenticated', true) $$")
		fixture.RequireNoError(t, err)
		handler := func(tx *gorm.DB) error {
			return errors.Join(tx.Exec("SELECT sign_in()").Error, fixture.PlaceOrder("evt")(tx))
		}
		fixture.RequireSQLState(t, fixture.ViaDo(db, "evt", handler), "42501")
		fixture.RequireNoError(t, fixture.ViaDo(db, "evt", handler))
		assertOrdersOfAPIRole(t, db, 1)
	}, testdb.PostgreSQL)
}

func TestAPIRolesOnCitus(t *testing.T) {
	t.Parallel()
	database := testdb.Citus(t)
	db := fixture.OpenDB(t, fixture.DBOptions{Dialector: database.Dialector(database.DSN(t))})
	fixture.MustExec(t, db, "DO $$ BEGIN CREATE ROLE authenticated; EXCEPTION WHEN duplicate_object THEN END $$")
	fixture.MustExec(t, db, "GRANT USAGE ON SCHEMA "+fixture.QueryValue[string](t, db, "SELECT current_schema()")+" TO authenticated")
	fixture.MustExec(t, db, "GRANT ALL ON idempotency_keys TO authenticated")
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithSchemaPerTenant()))
	const openShards = `SELECT count(*) FROM run_command_on_shards('idempotency_keys', $$SELECT has_table_privilege('authenticated', '%s', 'SELECT')$$)
WHERE result <> 'f'`
	if count := fixture.QueryValue[int](t, db, openShards); count > 0 {
		t.Errorf("got %d shards that the API may read, want none", count)
	}

	fixture.RequireNoError(t, fixture.ViaDo(db, "evt", func(tx *gorm.DB) error {
		return errors.Join(tx.Exec(switchToAPIRole).Error, idempotency.Respond(tx, 201, "created"))
	}))
	fixture.RequireNoError(t, fixture.ViaDo(db, "evt", fixture.MustNotRun(t)))
}

func TestCheckSchemaAdvisesNoGrantToAnAPIRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		fixture.MustExec(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), testpg.LikeSupabase)
		err := idempotency.CheckSchema(t.Context(), fixture.OpenAsRole(t, "authenticated", fixture.DBOptions{DSN: dsn}))
		fixture.AssertMentions(t, err, "connect as a role that no HTTP API uses")
	}, testdb.PostgreSQL)
}

func TestAutoMigrateRevokesTheAccessOfAnAPI(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, table := range []string{"seen", "public.seen"} {
			db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Table: table}})
			fixture.MustExec(t, db, testpg.LikeSupabase)
			fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
			const query = "SELECT string_agg(DISTINCT grantee, ' ') FROM information_schema.table_privileges WHERE table_name = 'seen' AND grantee <> grantor"
			if got := fixture.QueryValue[string](t, db, query); got != "service_role" {
				t.Errorf("%s: got privileges for %q, want them only for service_role", table, got)
			}
		}
	}, testdb.PostgreSQL)
}
