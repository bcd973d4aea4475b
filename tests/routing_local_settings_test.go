package tests

import (
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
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
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, "CREATE SCHEMA acme; CREATE TABLE acme.orders (LIKE orders INCLUDING ALL)")
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := globalHandle(db, tx)
			err := store.Transaction(func(own *gorm.DB) error {
				return errors.Join(own.Exec("SET LOCAL search_path TO acme").Error, insertOrder(own, "acme"))
			})
			return errors.Join(err, writeOrder(store), writeOrder(tx))
		}))
		assertOrderCount(t, db, "e", 2)
		if got := queryValue[string](t, db, "SELECT string_agg(event, ', ') FROM acme.orders"); got != "acme" {
			t.Errorf("got the tenant's orders %q, want acme", got)
		}
	}, testdb.PostgreSQL)
}

func TestStoresTransactionRestoresTheHandlersSettings(t *testing.T) {
	t.Parallel()
	const settings = "SELECT concat_ws(' ', current_setting('app.tenant'), current_setting('search_path'), " +
		"current_setting('lock_timeout'), current_setting('timezone'), current_user, session_user)"
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		role := newRole(t, db)
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			mustExec(t, tx, `SET LOCAL app.tenant = 'handler'; SET LOCAL search_path TO "a, b", public`)
			want := queryValue[string](t, tx, settings)
			for _, change := range []string{
				"SET LOCAL app.tenant = 'a'; SET LOCAL app.tenant = 'b'",
				"SELECT set_config('search_path', 'pg_catalog', true), set_config('lock_timeout', '7s', true)",
				"SET LOCAL TIME ZONE 'Asia/Tokyo'; SET LOCAL ROLE " + role,
				"SET LOCAL SESSION AUTHORIZATION " + role,
			} {
				for _, result := range []error{nil, errRollback} {
					assertError(t, globalHandle(db, tx).Transaction(func(own *gorm.DB) error {
						mustExec(t, own, change)
						return result
					}), result)
					if got := queryValue[string](t, tx, settings); got != want {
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
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		role := newRole(t, db)
		mustExec(t, db, `ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
			CREATE POLICY tenant ON orders USING (event = current_setting('app.tenant'));
			GRANT ALL ON orders, orders_id_seq TO `+role)
		addOrder := func(store *gorm.DB, tenant string, then func() error) error {
			return asTenant(store, tenant, func(own *gorm.DB) error {
				mustExec(t, own, "SET LOCAL ROLE "+role)
				err := errors.Join(then(), insertOrder(own, tenant))
				if got := queryValue[string](t, own, "SELECT string_agg(event, ', ') FROM orders"); got != tenant {
					t.Errorf("%s: got the orders %q, want only its own", tenant, got)
				}
				return err
			})
		}
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return runConcurrently(calls, func(i int) error {
				if got := queryValue[string](t, store, currentTenant); got != "" {
					t.Errorf("outside a transaction: got the tenant %q, want none", got)
				}
				return addOrder(store, fmt.Sprint("outer ", i), func() error {
					return addOrder(store, fmt.Sprint("inner ", i), func() error { return nil })
				})
			})
		}))
		if got := queryValue[int](t, db, "SELECT count(*) FROM orders"); got != 2*calls {
			t.Errorf("got %d orders, want %d", got, 2*calls)
		}
	}, testdb.PostgreSQL)
}

func TestSettingThatCannotBeKeptToItsTransactionIsRefused(t *testing.T) {
	t.Parallel()
	programs := map[string]func(store *gorm.DB) error{
		"another handle": func(store *gorm.DB) error {
			return asTenant(store, "acme", func(*gorm.DB) error { return store.Find(&[]order{}).Error })
		},
		"a transaction without a tenant": func(store *gorm.DB) error {
			return asTenant(store, "acme", func(*gorm.DB) error { return writeOrder(store) })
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
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		for name, program := range programs {
			requireFailure(t, enter(db, name, func(tx *gorm.DB) error {
				if err := program(globalHandle(db, tx)); !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s: got error %v, want ErrRefused", name, err)
				}
				return nil
			}), idempotency.ErrRefused)
		}
		assertKeyCount(t, db, "s", 0)
	}, testdb.PostgreSQL)
}

func TestDeferredTriggerRunsAsItsStoresTenant(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, `CREATE TABLE audit (id serial, tenant text CHECK (tenant <> 'closed'));
			CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN INSERT INTO audit (tenant) VALUES (current_setting('app.tenant')); RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER "the audit" AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()`)
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := globalHandle(db, tx)
			assertNoError(t, asTenant(store, "first", writeOrder))
			requireSQLState(t, asTenant(store, "closed", writeOrder), "23514")
			return asTenant(store, "second", func(own *gorm.DB) error {
				err := writeOrder(own)
				if got := queryValue[int](t, own, "SELECT count(*) FROM audit"); got != 1 {
					t.Errorf("got %d rows before the store's commit, want 1, because the trigger is deferred", got)
				}
				return err
			})
		}))
		if got := queryValue[string](t, db, "SELECT string_agg(tenant, ', ' ORDER BY id) FROM audit"); got != "first, second" {
			t.Errorf("got the tenants %q, want first and second", got)
		}
		assertOrderCount(t, db, "e", 2)
	}, testdb.PostgreSQL)
}

// The handler's own trigger needs its later write, and the store's needs a tenant.
func TestStoresCommitRunsOnlyTheTriggersOfItsTables(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, `CREATE TABLE ledger (amount int); CREATE TABLE audit (tenant text);
			CREATE FUNCTION balance() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN ASSERT (SELECT sum(amount) FROM ledger) = 0; RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON ledger INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance();
			CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN INSERT INTO audit VALUES (current_setting('app.tenant')); RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON orders DEFERRABLE FOR EACH ROW EXECUTE FUNCTION audit()`)
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			mustExec(t, tx, "INSERT INTO ledger VALUES (5)")
			err := asTenant(globalHandle(db, tx), "acme", func(own *gorm.DB) error {
				return errors.Join(own.Exec("SET CONSTRAINTS ALL DEFERRED").Error, writeOrder(own))
			})
			return errors.Join(err, tx.Exec("INSERT INTO ledger VALUES (-5)").Error)
		}))
		if got := queryValue[string](t, db, "SELECT tenant FROM audit"); got != "acme" {
			t.Errorf("got the tenant %q, want acme", got)
		}
	}, testdb.PostgreSQL)
}

func TestDeliveryCommitsAtTheStricterLevelOfSynchronousCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for level, want := range map[string]string{"off": "on", "remote_apply": "remote_apply"} {
			requireNoError(t, viaDo(db, level, func(tx *gorm.DB) error {
				mustExec(t, tx, "SET LOCAL synchronous_commit = on")
				err := globalHandle(db, tx).Transaction(func(own *gorm.DB) error { return own.Exec("SET LOCAL synchronous_commit = " + level).Error })
				if got := queryValue[string](t, tx, "SHOW synchronous_commit"); got != want {
					t.Errorf("after %s: got %s, want %s", level, got, want)
				}
				return err
			}))
		}
	}, testdb.PostgreSQL)
}
