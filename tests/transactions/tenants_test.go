package transactions

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests follow the recipes of docs/reference/tenants.md.

var tenantNames = []string{"acme", "globex"}

const tenantSecret = "whsec_tenant"

// openTenant opens a tenant's database, and sets it up like setUpTenant in the documentation.
func openTenant(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	fixture.RequireNoError(t, err)
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithSchemaPerTenant()))
	fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
	fixture.MustExec(t, db, "CREATE TABLE orders (id "+testdb.Of(t).SerialKey+", event text NOT NULL)")
	return db
}

// routeTenant adds a tenant's webhook endpoint and API. Each inserts an order that is named after the tenant.
func routeTenant(mux *http.ServeMux, tenant string, db *gorm.DB, sender webhook.Sender, owner string) {
	handle := func(tx *gorm.DB, _ webhook.Event) error { return fixture.PlaceOrder(tenant)(tx) }
	mux.Handle("POST /"+tenant+"/webhooks/stripe", webhook.Handler(db, sender, handle))

	createOrder := func(w http.ResponseWriter, r *http.Request) {
		if err := fixture.InsertOrder(db.WithContext(r.Context()), tenant); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, tenant)
	}
	once := webhook.IdempotencyKey(db, func(*http.Request) string { return owner })
	// Without the prefix, the requests of all tenants have the same path.
	mux.Handle("POST /"+tenant+"/orders", http.StripPrefix("/"+tenant, once(http.HandlerFunc(createOrder))))
}

// sendToEachTenant sends the same event and the same API request to each tenant twice, and checks whose response it gets.
func sendToEachTenant(t *testing.T, mux *http.ServeMux) {
	t.Helper()
	const body = `{"id":"evt_1"}`
	now := time.Now().Unix()
	signature := hmac.New(sha256.New, []byte(tenantSecret))
	fmt.Fprint(signature, now, ".", body)
	for range 2 {
		for _, tenant := range tenantNames {
			for _, path := range []string{"/webhooks/stripe", "/orders"} {
				request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/"+tenant+path, strings.NewReader(body))
				request.Header.Set("Stripe-Signature", fmt.Sprintf("t=%d,v1=%x", now, signature.Sum(nil)))
				request.Header.Set("Idempotency-Key", "order-1001")
				response := httptest.NewRecorder()
				mux.ServeHTTP(response, request)
				if response.Code >= 300 || !strings.Contains(response.Body.String(), tenant) {
					t.Errorf("%s%s: got %d %s, want the tenant's own response", tenant, path, response.Code, response.Body)
				}
			}
		}
	}
}

// assertSweepDeletes expires the keys that db sees, and sweeps them.
func assertSweepDeletes(t *testing.T, db *gorm.DB, want int64) {
	t.Helper()
	gormtest.AgeKeys(t, db, 31*fixture.Day)
	report, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
	if err != nil || report.Deleted != want {
		t.Errorf("sweep: got %+v, %v; want %d deleted", report, err, want)
	}
}

// testTablePerTenant checks that tenants with the given DSNs have their own responses, failures and sweeps.
func testTablePerTenant(t *testing.T, dsnOf func(tenant string) string) {
	t.Helper()
	mux := http.NewServeMux()
	handles := map[string]*gorm.DB{}
	for _, tenant := range tenantNames {
		handles[tenant] = openTenant(t, dsnOf(tenant))
		routeTenant(mux, tenant, handles[tenant], webhook.Stripe(tenantSecret), "customer 1")
	}
	sendToEachTenant(t, mux)
	for tenant, db := range handles {
		fixture.AssertOrderCount(t, db, tenant, 2)
		assertSweepDeletes(t, db, 2)
		fixture.FailDelivery(t, db, tenant, errors.New("declined"))
		fixture.Eventually(t, "only the tenant's failure is listed", func() bool {
			const query = "SELECT count(*) = 1 AND count(CASE WHEN event_id = ? THEN 1 END) = 1 FROM idempotency_keys_failures"
			return fixture.QueryValue[bool](t, db, query, tenant)
		})
	}
}

func TestDatabasePerTenant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		testTablePerTenant(t, func(string) string {
			dsn := testdb.Of(t).DSN(t)
			dropLibraryTables(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}))
			return dsn
		})
	})
}

func TestSchemaPerTenant(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, preparePublic := range map[string]func(t *testing.T, db *gorm.DB){
		"public has a table": func(t *testing.T, db *gorm.DB) { fixture.RequireProcessed(t, db, "evt_1") },
		"public is empty":    dropLibraryTables,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
				preparePublic(t, admin)
				testTablePerTenant(t, func(tenant string) string {
					fixture.MustExec(t, admin, "CREATE SCHEMA "+tenant)
					return fixture.WithParameter(dsn, "search_path", tenant+",public")
				})
			}, testdb.PostgreSQL)
		})
	}
}

// dropLibraryTables empties a database of fixture.OpenDB.
func dropLibraryTables(t *testing.T, db *gorm.DB) {
	t.Helper()
	for _, table := range []string{"idempotency_keys", "idempotency_keys_failures", migrations.DefaultVersionTable, "orders"} {
		fixture.MustExec(t, db, "DROP TABLE "+table)
	}
}

func TestTenantsShareATable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		mux := http.NewServeMux()
		for _, tenant := range tenantNames {
			stripe := webhook.Stripe(tenantSecret)
			stripe.Source = "stripe:" + tenant
			routeTenant(mux, tenant, db, stripe, tenant+":customer 1")
		}
		sendToEachTenant(t, mux)
		for _, tenant := range tenantNames {
			fixture.AssertOrderCount(t, db, tenant, 2)
		}
		assertSweepDeletes(t, db, 4)
	})
}

// newTenantSchema creates a schema, or on MySQL a database, with the library's tables and orders. It returns its name.
func newTenantSchema(t *testing.T, dsn, tenant string) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		return fixture.OpenDB(t, fixture.DBOptions{}).Migrator().CurrentDatabase()
	}
	fixture.MustExec(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "CREATE SCHEMA "+tenant)
	openTenant(t, fixture.WithParameter(dsn, "search_path", tenant))
	return tenant
}

// With a qualified table, no statement of the library depends on the tenant that a handler or another request selected.
func TestTenantsSwitchOnOnePool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		home := "public"
		switchInHandler := func(tx *gorm.DB, tenant string) error {
			return tx.Exec("SELECT set_config('search_path', quote_ident(?), true)", tenant).Error
		}
		if testdb.Of(t).Has(testdb.MySQL) {
			home = admin.Migrator().CurrentDatabase()
			switchInHandler = func(tx *gorm.DB, tenant string) error { return tx.Exec("USE ?", clause.Table{Name: tenant}).Error }
		}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1, Config: idempotency.Config{Table: home + ".idempotency_keys"}})
		tenants := []string{newTenantSchema(t, dsn, "acme"), newTenantSchema(t, dsn, "globex")}

		for which, handle := range handlerHandles() {
			for delivery := range 2 {
				for _, tenant := range tenants {
					result, err := idempotency.Do(db, "orders:"+tenant, which, nil, func(tx *gorm.DB) error {
						return errors.Join(switchInHandler(handle(db, tx), tenant), fixture.PlaceOrder(tenant)(tx))
					})
					fixture.RequireNoError(t, err)
					if result.Replayed != (delivery > 0) || !strings.Contains(string(result.Body), tenant) {
						t.Errorf("%s, delivery %d: got %+v, want the response of %s", which, delivery, result, tenant)
					}
				}
				anotherRequest := fixture.PerDatabase[string]{Postgres: "SET search_path TO ", MySQL: "USE "}
				fixture.MustExec(t, db, anotherRequest.Of(t)+tenants[0])
			}
		}

		_, err := idempotency.DoBatch(db, "s", []idempotency.Event{{ID: "a"}, {ID: "b"}}, func(tx *gorm.DB, _ []idempotency.Event) error {
			return switchInHandler(tx, tenants[1])
		})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, idempotency.Forget(t.Context(), db, "s", "a"))
		_, err = idempotency.Lookup(t.Context(), db, "s", "b")
		fixture.RequireNoError(t, err)
		fixture.FailDelivery(t, db, "e", errors.New("declined"))
		fixture.Eventually(t, "the failure is listed", func() bool {
			return fixture.QueryValue[int](t, admin, "SELECT count(*) FROM idempotency_keys_failures") == 1
		})

		for _, tenant := range tenants {
			want := map[string]int{"orders": len(handlerHandles()), "idempotency_keys": 0, "idempotency_keys_failures": 0}
			for table, rows := range want {
				if got := fixture.QueryValue[int](t, admin, "SELECT count(*) FROM "+tenant+"."+table); got != rows {
					t.Errorf("%s.%s: got %d rows, want %d", tenant, table, got, rows)
				}
			}
			fixture.MustExec(t, admin, "DROP TABLE "+tenant+".idempotency_keys, "+tenant+".idempotency_keys_failures")
		}
		fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))
		assertSweepDeletes(t, db, int64(len(tenants)*len(handlerHandles())+1))
	}, testdb.Server)
}

func TestUseIsRejectedForAnUnqualifiedTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		home := db.Migrator().CurrentDatabase()
		use := "USE " + newTenantSchema(t, "", "acme")

		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error { return tx.Exec(use).Error })
		fixture.RequireError(t, err, idempotency.ErrRefused)
		if !strings.Contains(err.Error(), "include the database in Config.Table") {
			t.Errorf("got error %v, want one that names the fix", err)
		}
		_, err = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			_, _ = tx.Statement.ConnPool.ExecContext(context.Background(), use)
			return nil
		})
		if err == nil {
			t.Error("USE that bypasses GORM: got no error")
		}
		if got := fixture.QueryValue[string](t, db, "SELECT DATABASE()"); got != home {
			t.Errorf("got current database %s, want %s", got, home)
		}
	}, testdb.MySQL)
}
