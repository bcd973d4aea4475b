package tests

import (
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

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
			group.Add(1)
			go func() {
				defer group.Done()
				lookUpRepeatedly(tx)
			}()
			for range rounds {
				assertNoError(t, tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error)
			}
			return nil
		}))
		assertOrdersOfAPIRole(t, db, rounds)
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
