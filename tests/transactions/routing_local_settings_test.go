package transactions

import (
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests, each call of a store is a transaction that selects its tenant with a local setting.

const currentTenant = "SELECT coalesce(current_setting('app.tenant', true), '')"

// asTenant runs fn in a transaction for a tenant.
func asTenant(store *gorm.DB, tenant string, fn func(own *gorm.DB) error) error {
	return store.Transaction(func(own *gorm.DB) error {
		if err := own.Exec("SELECT set_config('app.tenant', ?, true)", tenant).Error; err != nil {
			return err
		}
		return fn(own)
	})
}

func TestStoresSearchPathEndsWithItsTransaction(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE SCHEMA acme; CREATE TABLE acme.orders (LIKE orders INCLUDING ALL)")
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := fixture.GlobalHandle(db, tx)
			err := store.Transaction(func(own *gorm.DB) error {
				return errors.Join(own.Exec("SET LOCAL search_path TO acme").Error, fixture.InsertOrder(own, "acme"))
			})
			return errors.Join(err, fixture.WriteOrder(store), fixture.WriteOrder(tx))
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
		if got := fixture.QueryValue[string](t, db, "SELECT string_agg(event, ', ') FROM acme.orders"); got != "acme" {
			t.Errorf("got the tenant's orders %q, want acme", got)
		}
	}, testdb.PostgreSQL)
}

func TestStoresTransactionRestoresTheHandlersSettings(t *testing.T) {
	t.Parallel()
	const settings = "SELECT concat_ws(' ', current_setting('app.tenant'), current_setting('search_path'), " +
		"current_setting('lock_timeout'), current_setting('timezone'), current_user, session_user)"
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		role := fixture.NewRole(t, db)
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, `SET LOCAL app.tenant = 'handler'; SET LOCAL search_path TO "a, b", public`)
			want := fixture.QueryValue[string](t, tx, settings)
			for _, change := range []string{
				"SET LOCAL app.tenant = 'a'; SET LOCAL app.tenant = 'b'",
				"SELECT set_config('search_path', 'pg_catalog', true), set_config('lock_timeout', '7s', true)",
				"SET LOCAL TIME ZONE 'Asia/Tokyo'; SET LOCAL ROLE " + role,
				"SET LOCAL SESSION AUTHORIZATION " + role,
			} {
				for _, result := range []error{nil, fixture.ErrRollback} {
					fixture.AssertError(t, fixture.GlobalHandle(db, tx).Transaction(func(own *gorm.DB) error {
						fixture.MustExec(t, own, change)
						return result
					}), result)
					if got := fixture.QueryValue[string](t, tx, settings); got != want {
						t.Errorf("after %s and error %v: got the settings %q, want %q", change, result, got, want)
					}
				}
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}

// The stores run concurrently, and one calls another. Those after the first 60 have no savepoints of their own.
func TestRowLevelSecurityWithATransactionForEachCall(t *testing.T) {
	t.Parallel()
	const calls = 40
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		role := fixture.NewRole(t, db)
		fixture.MustExec(t, db, `ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
			CREATE POLICY tenant ON orders USING (event = current_setting('app.tenant'));
			GRANT ALL ON orders, orders_id_seq TO `+role)
		addOrder := func(store *gorm.DB, tenant string, then func() error) error {
			return asTenant(store, tenant, func(own *gorm.DB) error {
				fixture.MustExec(t, own, "SET LOCAL ROLE "+role)
				err := errors.Join(then(), fixture.InsertOrder(own, tenant))
				if got := fixture.QueryValue[string](t, own, "SELECT string_agg(event, ', ') FROM orders"); got != tenant {
					t.Errorf("%s: got the orders %q, want only its own", tenant, got)
				}
				return err
			})
		}
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(calls, func(i int) error {
				if got := fixture.QueryValue[string](t, store, currentTenant); got != "" {
					t.Errorf("outside a transaction: got the tenant %q, want none", got)
				}
				return addOrder(store, fmt.Sprint("outer ", i), func() error {
					return addOrder(store, fmt.Sprint("inner ", i), func() error { return nil })
				})
			})
		}))
		if got := fixture.QueryValue[int](t, db, "SELECT count(*) FROM orders"); got != 2*calls {
			t.Errorf("got %d orders, want %d", got, 2*calls)
		}
	}, testdb.PostgreSQL)
}

func TestSettingThatCannotBeKeptToItsTransactionIsRefused(t *testing.T) {
	t.Parallel()
	programs := map[string]func(store *gorm.DB) error{
		"another handle": func(store *gorm.DB) error {
			return asTenant(store, "acme", func(*gorm.DB) error { return store.Find(&[]fixture.Order{}).Error })
		},
		"a transaction without a tenant": func(store *gorm.DB) error {
			return asTenant(store, "acme", func(*gorm.DB) error { return fixture.WriteOrder(store) })
		},
		"a write beside another setting": func(store *gorm.DB) error {
			return asTenant(store, "acme", func(*gorm.DB) error {
				return store.Transaction(func(own *gorm.DB) error { return own.Exec("SET LOCAL lock_timeout = 0; " + insertOrderSQL).Error })
			})
		},
		"a computed name": func(store *gorm.DB) error {
			return store.Transaction(func(own *gorm.DB) error { return own.Exec("SELECT set_config('app.' || 'tenant', 'acme', true)").Error })
		},
		"overlapping transactions": func(store *gorm.DB) error {
			second := store.Begin()
			defer second.Rollback()
			return asTenant(store, "acme", func(*gorm.DB) error { return second.Exec("SET LOCAL app.tenant = 'other'").Error })
		},
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, program := range programs {
			fixture.RequireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				if err := program(fixture.GlobalHandle(db, tx)); !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s: got error %v, want ErrRefused", name, err)
				}
				return nil
			}), idempotency.ErrRefused)
		}
		fixture.AssertKeyCount(t, db, "s", 0)
	}, testdb.PostgreSQL)
}

func TestDeferredTriggerRunsAsItsStoresTenant(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, `CREATE TABLE audit (id serial, tenant text CHECK (tenant <> 'closed'));
			CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN INSERT INTO audit (tenant) VALUES (current_setting('app.tenant')); RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER "the audit" AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()`)
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := fixture.GlobalHandle(db, tx)
			fixture.AssertNoError(t, asTenant(store, "first", fixture.WriteOrder))
			fixture.RequireSQLState(t, asTenant(store, "closed", fixture.WriteOrder), "23514")
			return asTenant(store, "second", func(own *gorm.DB) error {
				err := fixture.WriteOrder(own)
				if got := fixture.QueryValue[int](t, own, "SELECT count(*) FROM audit"); got != 1 {
					t.Errorf("got %d rows before the store's commit, want 1, because the trigger is deferred", got)
				}
				return err
			})
		}))
		if got := fixture.QueryValue[string](t, db, "SELECT string_agg(tenant, ', ' ORDER BY id) FROM audit"); got != "first, second" {
			t.Errorf("got the tenants %q, want first and second", got)
		}
		fixture.AssertOrderCount(t, db, "e", 2)
	}, testdb.PostgreSQL)
}

// The handler's own trigger needs its later write, and the store's needs a tenant.
func TestStoresCommitRunsOnlyTheTriggersOfItsTables(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, `CREATE TABLE ledger (amount int); CREATE TABLE audit (tenant text);
			CREATE FUNCTION balance() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN ASSERT (SELECT sum(amount) FROM ledger) = 0; RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON ledger INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance();
			CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN INSERT INTO audit VALUES (current_setting('app.tenant')); RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON orders DEFERRABLE FOR EACH ROW EXECUTE FUNCTION audit()`)
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "INSERT INTO ledger VALUES (5)")
			err := asTenant(fixture.GlobalHandle(db, tx), "acme", func(own *gorm.DB) error {
				return errors.Join(own.Exec("SET CONSTRAINTS ALL DEFERRED").Error, fixture.WriteOrder(own))
			})
			return errors.Join(err, tx.Exec("INSERT INTO ledger VALUES (-5)").Error)
		}))
		if got := fixture.QueryValue[string](t, db, "SELECT tenant FROM audit"); got != "acme" {
			t.Errorf("got the tenant %q, want acme", got)
		}
	}, testdb.PostgreSQL)
}

func TestDeliveryCommitsAtTheStricterLevelOfSynchronousCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for level, want := range map[string]string{"off": "on", "remote_apply": "remote_apply"} {
			fixture.RequireNoError(t, fixture.ViaDo(db, level, func(tx *gorm.DB) error {
				fixture.MustExec(t, tx, "SET LOCAL synchronous_commit = on")
				err := fixture.GlobalHandle(db, tx).Transaction(func(own *gorm.DB) error { return own.Exec("SET LOCAL synchronous_commit = " + level).Error })
				if got := fixture.QueryValue[string](t, tx, "SHOW synchronous_commit"); got != want {
					t.Errorf("after %s: got %s, want %s", level, got, want)
				}
				return err
			}))
		}
	}, testdb.PostgreSQL)
}

func TestStoresSettingIsRestoredWhateverItsName(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		names := []string{"transaction.tenant", "transactions.id", "session.tenant", "local.tenant", "schema.tenant", "seed.tenant"}
		if fixture.QueryValue[bool](t, db, "SELECT current_setting('transaction_timeout', true) IS NOT NULL") {
			names = append(names, "transaction_timeout")
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for _, name := range names {
				for _, change := range []string{"SELECT set_config('%s', '7h', true)", "SET LOCAL %s = '7h'"} {
					change = fmt.Sprintf(change, name)
					fixture.RequireNoError(t, fixture.GlobalHandle(db, tx).Transaction(inOrder(change)))
					if fixture.QueryValue[bool](t, tx, "SELECT current_setting(?) = '7h'", name) {
						t.Errorf("%s has outlasted the store's transaction", change)
					}
				}
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}
