package transactions

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Session settings do not affect keys, responses or times, in any mode of the driver. With some settings, the driver
// cannot decode bytes or times itself.
func TestSessionSettingsDoNotAffectKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		for name, variant := range sessionVariants(t, dsn) {
			variantDB := fixture.OpenDB(t, fixture.DBOptions{
				DSN: variant,
				// GORM's clock must not matter either.
				GORM: gorm.Config{NowFunc: func() time.Time { return time.Now().AddDate(1, 0, 0) }},
			})
			id := name + ` "é"\ 订单 🎉`
			body := "\x00\xff\\x é"
			before := fixture.DatabaseClock(t, db)
			first, err := idempotency.Do(variantDB, "s", id, nil, fixture.RespondRaw(200, map[string][]string{"A": {id}}, []byte(body)))
			fixture.RequireNoError(t, err)
			if first.ClaimedAt.Before(before) || first.ClaimedAt.After(fixture.DatabaseClock(t, db)) {
				t.Errorf("%s: got ClaimedAt %v, want between %v and now", id, first.ClaimedAt, before)
			}
			for _, each := range []*gorm.DB{variantDB, db} {
				replay := fixture.RequireReplay(t, each, id)
				key, err := idempotency.Lookup(t.Context(), each, "s", id)
				fixture.RequireNoError(t, err)
				responseMatches := string(replay.Body) == body && string(key.ResponseRaw) == body && replay.Header["A"][0] == id
				timesMatch := replay.ClaimedAt.Equal(first.ClaimedAt) &&
					key.ClaimedAt.Equal(first.ClaimedAt) && key.CompletedAt.Equal(first.ClaimedAt)
				if !responseMatches || !timesMatch {
					t.Errorf("%s: got replay %+v and row %+v, want both to match %+v", id, replay, key, first)
				}
			}
			fixture.RequireNoError(t, idempotency.Forget(t.Context(), variantDB, "s", id))
			fixture.AssertNoKey(t, db, "s", id)
		}
	})
}

// sessionVariants returns named DSNs that combine each driver mode with each unusual session setting.
func sessionVariants(t testing.TB, dsn string) map[string]string {
	type parameter struct{ name, value string }
	const execMode = "default_query_exec_mode"
	modes := fixture.PerDatabase[[]parameter]{
		Postgres: []parameter{
			{name: execMode, value: "cache_statement"},
			{name: execMode, value: "exec"},
			{name: execMode, value: "simple_protocol"},
		},
		MySQL:  []parameter{{name: "interpolateParams", value: "false"}, {name: "interpolateParams", value: "true"}},
		SQLite: []parameter{{name: "_txlock", value: "deferred"}, {name: "_txlock", value: "immediate"}},
	}
	settings := fixture.PerDatabase[[]parameter]{
		Postgres: []parameter{
			{name: "bytea_output", value: "escape"},
			{name: "datestyle", value: "German"},
			{name: "datestyle", value: "SQL, DMY"},
			{name: "timezone", value: "America/St_Johns"},
			{name: "client_encoding", value: "LATIN1"},
		},
		MySQL: []parameter{
			{name: "time_zone", value: "'-03:30'"},
			{name: "loc", value: "America%2FSt_Johns"},
			{name: "parseTime", value: "false"},
			{name: "charset", value: "latin1"},
			{name: "sql_mode", value: "'ANSI,NO_BACKSLASH_ESCAPES'"},
		},
		SQLite: []parameter{{name: "_time_format", value: "sqlite"}, {name: "_pragma", value: "case_sensitive_like(on)"}},
	}
	variants := map[string]string{}
	for _, mode := range modes.Of(t) {
		for _, setting := range settings.Of(t) {
			if mode.value == "simple_protocol" && setting.name == "client_encoding" {
				continue // pgx rejects this combination.
			}
			variants[fmt.Sprint(mode, setting)] = fixture.WithParameter(fixture.WithParameter(dsn, mode.name, mode.value), setting.name, setting.value)
		}
	}
	return variants
}

// A handler that switches to another tenant's schema can no longer reach its key.
func TestResponseIsNotStoredInAnotherTenantsKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.MustExec(t, db, "CREATE SCHEMA tenant; CREATE TABLE tenant.idempotency_keys (LIKE idempotency_keys INCLUDING ALL); CREATE SCHEMA empty")
		tenant := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, "search_path", "tenant,public")})
		_, err := idempotency.Do(tenant, "s", "evt", nil, fixture.NoopHandler)
		fixture.RequireNoError(t, err)

		for _, path := range []string{"tenant, public", "empty"} {
			_, err = idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				return errors.Join(fixture.PlaceOrder("evt")(tx), tx.Exec("DO $$ BEGIN SET LOCAL search_path TO "+path+"; END $$").Error)
			})
			if err == nil || !strings.Contains(err.Error(), "search_path") || errors.Is(err, idempotency.ErrSchema) {
				t.Errorf("%s: got error %v, want one about the search_path", path, err)
			}
			fixture.AssertOrderCount(t, db, "evt", 0)
			fixture.AssertNoKey(t, db, "s", "evt")
		}
		if replay := fixture.RequireReplay(t, tenant, "evt"); replay.Status != 200 || replay.Body != nil {
			t.Errorf("other tenant: got response %d %s, want 200 without a body", replay.Status, replay.Body)
		}
	}, testdb.PostgreSQL)
}

// If the server misread a source's name, its keys would expire after the default retention, and its events would be
// reprocessed.
func TestRetentionHoldsInEachEncoding(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		config := idempotency.Config{
			Retention: 24 * time.Hour,
			Sources:   map[string]idempotency.SourceConfig{"zürich": {Retention: 72 * time.Hour}},
		}
		encoding := fixture.PerDatabase[string]{Postgres: "client_encoding", MySQL: "charset"}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Retention: fixture.Day}})
		latin := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, encoding.Of(t), "latin1"), Config: config})
		_, err := idempotency.Do(db, "zürich", "evt", nil, fixture.NoopHandler)
		fixture.RequireNoError(t, err)
		gormtest.AgeKeys(t, db, 2*fixture.Day)
		report, err := fixture.NewSweeper(t, latin, idempotency.SweeperConfig{}).Sweep(t.Context())
		if err != nil || report.Deleted != 0 {
			t.Errorf("got %+v, %v; want nothing deleted", report, err)
		}
	}, testdb.Server)
}

// A role that the handler has switched to may lack the privilege to store the response. The error explains the fix.
func TestHandlerMustResetRole(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		role := fixture.NewRole(t, db)
		fixture.MustExec(t, db, "GRANT INSERT ON orders TO "+role+"; GRANT USAGE ON SEQUENCE orders_id_seq TO "+role+"; GRANT SELECT ON orders TO "+role)
		asRoleThen := func(after string) func(tx *gorm.DB) error {
			return func(tx *gorm.DB) error {
				return errors.Join(tx.Exec("SET LOCAL ROLE "+role).Error, fixture.PlaceOrder("evt")(tx), tx.Exec(after).Error)
			}
		}
		_, err := idempotency.Do(db, "s", "evt", nil, asRoleThen("SELECT 1"))
		fixture.RequireSQLState(t, err, "42501")
		if !strings.Contains(err.Error(), "RESET ROLE") {
			t.Errorf("got error %v, want one that suggests RESET ROLE", err)
		}
		fixture.AssertOrderCount(t, db, "evt", 0)
		_, err = idempotency.Do(db, "s", "evt", nil, asRoleThen("RESET ROLE"))
		fixture.RequireNoError(t, err)
		fixture.AssertOrderCount(t, db, "evt", 1)
	}, testdb.PostgreSQL)
}

// switchesToAcme are the ways in which a handler changes the search path until its transaction ends.
var switchesToAcme = map[string]func(*gorm.DB) error{
	"SET LOCAL": func(db *gorm.DB) error { return db.Exec("SET LOCAL search_path TO acme, public").Error },
	"set_config": func(db *gorm.DB) error {
		return db.Raw("SELECT set_config('search_path', ?, ?)", "acme", true).Scan(new(string)).Error
	},
	"nested": func(db *gorm.DB) error {
		return db.Transaction(func(tx *gorm.DB) error { return tx.Exec("SET LOCAL search_path TO acme").Error })
	},
}

// The second key would be claimed in the tenant's table. A redelivery replays the first event, and would not find it.
func TestCallAfterAHandlerMovedTheKeyTableIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
		newTenantSchema(t, dsn, "acme")
		switches := maps.Clone(switchesToAcme)
		switches["to no key table"] = func(db *gorm.DB) error { return db.Exec("SET LOCAL search_path TO pg_catalog").Error }
		for name, switchPath := range switches {
			for which, handle := range handlerHandles() {
				for _, second := range []string{"Do", "DoBatch"} {
					deliverBoth := func(outer *gorm.DB) error {
						fixture.RequireNoError(t, fixture.ViaDo(outer, "first", func(tx *gorm.DB) error { return switchPath(handle(outer, tx)) }))
						err := fixture.EntryPoints[second](outer, "second", fixture.MustNotRun(t))
						if !errors.Is(err, idempotency.ErrUnsupported) || !strings.Contains(err.Error(), "Config.Table") {
							t.Errorf("%s on %s, then %s: got %v, want ErrUnsupported with the fix", name, which, second, err)
						}
						return fixture.ErrRollback
					}
					fixture.RequireError(t, db.Transaction(deliverBoth), fixture.ErrRollback)
					fixture.RequireError(t, fixture.ViaDo(db, "around", deliverBoth), fixture.ErrRollback)
				}
			}
		}
		fixture.RequireNoError(t, fixture.EntryPoints["joined"](db, "e", fixture.WriteOrder)) // The next transaction is not affected.
	}, testdb.PostgreSQL)
}

func TestCallsContinueIfAHandlerDidNotMoveTheKeyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		newTenantSchema(t, dsn, "acme")
		switchPath := switchesToAcme["SET LOCAL"]
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.RequireNoError(t, fixture.ViaDo(tx, "moves", switchPath))
			fixture.MustExec(t, tx, "SET LOCAL search_path TO public")
			return fixture.ViaDo(tx, "after the caller moved back", fixture.NoopHandler)
		}))
		fixture.RequireReplay(t, db, "after the caller moved back")

		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.RequireNoError(t, switchPath(tx))
			return errors.Join(fixture.ViaDo(tx, "repeats the caller's switch", switchPath), fixture.ViaDo(tx, "next", fixture.NoopHandler))
		}))
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			rolledBack := fixture.ViaDo(tx, "fails", func(tx *gorm.DB) error { return errors.Join(switchPath(tx), fixture.ErrRollback) })
			fixture.RequireError(t, rolledBack, fixture.ErrRollback)
			return fixture.ViaDo(tx, "after a rollback", fixture.NoopHandler)
		}))
	}, testdb.PostgreSQL)
}

func TestSwitchOnAnEnclosingHandleBelongsToTheInnerHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		newTenantSchema(t, dsn, "acme")
		deliverBoth := func(outer *gorm.DB) error {
			fixture.RequireNoError(t, fixture.ViaDo(outer, "first", func(*gorm.DB) error { return switchesToAcme["SET LOCAL"](outer) }))
			return fixture.ViaDo(outer, "second", fixture.MustNotRun(t))
		}
		for _, around := range []string{"Do", "joined"} {
			for _, handler := range []func(*gorm.DB) error{
				deliverBoth,
				func(*gorm.DB) error { return db.Transaction(deliverBoth) },
			} {
				fixture.RequireError(t, fixture.EntryPoints[around](db, "around", handler), idempotency.ErrUnsupported)
			}
		}
	}, testdb.PostgreSQL, testdb.GoroutineFallback)
}

func TestEachHandlerMaySwitchThePathForItsOwnCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		newTenantSchema(t, dsn, "acme")
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			for _, id := range []string{"a", "b"} {
				fixture.RequireNoError(t, fixture.ViaDo(tx, id, func(tx *gorm.DB) error {
					return errors.Join(switchesToAcme["SET LOCAL"](tx), fixture.ViaDo(tx, "inner "+id, fixture.NoopHandler))
				}))
				fixture.MustExec(t, tx, "SET LOCAL search_path TO public")
			}
			return nil
		}))
		if keys := fixture.QueryValue[int](t, db, "SELECT count(*) FROM acme.idempotency_keys"); keys != 2 {
			t.Errorf("got %d keys in the tenant's table, want 2", keys)
		}
	}, testdb.PostgreSQL)
}

// Deferred triggers and the caller's later writes must not reach the tables of the same name in public.
func TestLocalSearchPathLastsUntilTheCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, `CREATE SCHEMA acme; CREATE TABLE acme.audit (id int); CREATE TABLE audit (id int);
			CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO audit VALUES (1); RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()`)
		deliver := func(db *gorm.DB, id, path string, finish func(*gorm.DB) error) error {
			return fixture.ViaDo(db, id, func(tx *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(tx), tx.Exec("SET LOCAL search_path TO "+path).Error, finish(tx))
			})
		}
		fixture.RequireNoError(t, deliver(db, "with a response", "acme, public", fixture.RespondJSON(1)))
		fixture.RequireNoError(t, deliver(db, "without a response", "acme", fixture.NoopHandler))
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			return errors.Join(deliver(tx, "joined", "acme", fixture.NoopHandler), tx.Exec("INSERT INTO audit VALUES (2)").Error)
		}))
		if err := deliver(db, "hides the keys", "acme", fixture.RespondJSON(1)); !strings.Contains(fmt.Sprint(err), "search_path") {
			t.Errorf("got error %v, want one about the search_path", err)
		}
		const counts = "SELECT (SELECT count(*) FROM acme.audit) || ' and ' || (SELECT count(*) FROM public.audit)"
		if got := fixture.QueryValue[string](t, db, counts); got != "4 and 0" {
			t.Errorf("got %s rows in the tenant's table and in public, want 4 and 0", got)
		}
	}, testdb.PostgreSQL)
}

// The second call starts while the first handler is running, and waits for the transaction until that has returned.
func TestWaitingCallUsesTheRestoredKeyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		newTenantSchema(t, dsn, "acme")
		synctest.Test(t, func(t *testing.T) {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			fixture.RequireNoError(t, fixture.ViaDo(db, "around", func(tx *gorm.DB) error {
				shared := db.WithContext(tx.Statement.Context)
				started := make(chan struct{})
				second := make(chan error, 1)
				go func() {
					<-started
					second <- fixture.ViaDo(shared, "second", fixture.NoopHandler)
				}()
				fixture.RequireNoError(t, fixture.ViaDo(shared, "first", func(tx *gorm.DB) error {
					close(started)
					synctest.Wait()
					return switchesToAcme["SET LOCAL"](tx)
				}))
				return <-second
			}))
			fixture.RequireReplay(t, db, "second")
		})
	}, testdb.PostgreSQL)
}
