package transactions

import (
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestTablePrefixNeedsATableName(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		naming    schema.NamingStrategy
		table     string
		isRefused bool
	}{
		{naming: schema.NamingStrategy{TablePrefix: "acme_"}, isRefused: true},
		{naming: schema.NamingStrategy{TablePrefix: "acme.", SingularTable: true}, isRefused: true},
		{naming: schema.NamingStrategy{TablePrefix: "acme_"}, table: "idempotency_keys"},
		{naming: schema.NamingStrategy{SingularTable: true, NoLowerCase: true}},
	} {
		db := fixture.OpenOffline(t)
		db.NamingStrategy = c.naming
		err := db.Use(idempotency.New(idempotency.Config{Table: c.table}))
		var invalid *idempotency.ConfigError
		if !c.isRefused {
			fixture.AssertNoError(t, err)
		} else if !errors.As(err, &invalid) || invalid.Field != "Table" {
			t.Errorf("%+v: got %v, want a ConfigError for Table", c.naming, err)
		}
	}
}

// openWithTenant returns a pool of one connection, on a database in which the schema acme has its own keys.
func openWithTenant(t *testing.T, config idempotency.Config) *gorm.DB {
	t.Helper()
	db := fixture.OpenDB(t, fixture.DBOptions{Config: config, MaxConns: 1})
	fixture.MustExec(t, db, "CREATE SCHEMA acme; CREATE SCHEMA plain")
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable("acme.idempotency_keys")))
	return db
}

func TestSearchPathLeftOnAPoolIsRefused(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := openWithTenant(t, idempotency.Config{})
		fixture.RequireNoError(t, enter(db, "evt", fixture.WriteOrder))

		fixture.MustExec(t, db, "SET search_path TO acme, public")
		fixture.RequireFailure(t, enter(db, "evt", fixture.MustNotRun(t)), idempotency.ErrUnsupported)

		fixture.MustExec(t, db, "SET search_path TO plain, public") // This path still selects the same keys.
		fixture.RequireNoError(t, enter(db, "evt", fixture.MustNotRun(t)))
	}, testdb.PostgreSQL)
}

func TestSearchPathMayBeChosenDeliberately(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		qualified := openWithTenant(t, idempotency.Config{Table: "public.idempotency_keys"})
		fixture.RequireProcessed(t, qualified, "evt")
		fixture.MustExec(t, qualified, "SET search_path TO acme, public")
		fixture.RequireReplay(t, qualified, "evt")

		db := openWithTenant(t, idempotency.Config{})
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			fixture.MustExec(t, conn, "SET search_path TO acme, public")
			fixture.RequireProcessed(t, conn, "evt")
			return conn.Exec("RESET search_path").Error
		}))
		fixture.RequireProcessed(t, db, "evt")
	}, testdb.PostgreSQL)
}

func TestRejectedSearchPathDoesNotAffectAConnectionHook(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWithTenant(t, idempotency.Config{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		_, err = pool.ExecContext(t.Context(), "SET search_path TO acme, public") // The pool has one connection.
		fixture.RequireNoError(t, err)
		fixture.RequireError(t, fixture.ViaDo(db, "evt", func(tx *gorm.DB) error { return tx.Exec("SET search_path TO plain").Error }), idempotency.ErrRefused)
		fixture.RequireProcessed(t, db, "evt")
	}, testdb.PostgreSQL)
}

func TestCheckSchemaFailsWithoutAGrantOnMySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := backlogtest.WithoutInbox(t).DSNOfReader("idempotency_keys_failures")
		fixture.AssertMentions(t, idempotency.CheckSchema(t.Context(), testsql.Open(t, dsn)), "denied")
	}, testdb.MySQL)
}

func TestCheckSchemaFailsWithoutAGrant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		owner := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		role := fixture.NewRole(t, owner)
		db := fixture.OpenAsRole(t, role, fixture.DBOptions{DSN: dsn})
		for _, privileges := range []string{"SELECT, INSERT", "UPDATE, DELETE"} {
			err := idempotency.CheckSchema(t.Context(), db)
			fixture.RequireError(t, err, idempotency.ErrSchema)
			if !strings.Contains(err.Error(), "GRANT SELECT, INSERT, UPDATE, DELETE ON idempotency_keys TO "+role) {
				t.Errorf("got %v, want the missing grant", err)
			}
			fixture.MustExec(t, owner, "GRANT "+privileges+" ON idempotency_keys TO "+role)
		}
		fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))
	}, testdb.PostgreSQL)
}
