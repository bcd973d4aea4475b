package tests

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
		db := openOffline(t)
		db.NamingStrategy = c.naming
		err := db.Use(idempotency.New(idempotency.Config{Table: c.table}))
		var invalid *idempotency.ConfigError
		if !c.isRefused {
			assertNoError(t, err)
		} else if !errors.As(err, &invalid) || invalid.Field != "Table" {
			t.Errorf("%+v: got %v, want a ConfigError for Table", c.naming, err)
		}
	}
}

// openWithTenant returns a pool of one connection, on a database in which the schema acme has its own keys.
func openWithTenant(t *testing.T, config idempotency.Config) *gorm.DB {
	t.Helper()
	db := openDB(t, dbOptions{config: config, maxConns: 1})
	mustExec(t, db, "CREATE SCHEMA acme; CREATE SCHEMA plain")
	pool, err := db.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable("acme.idempotency_keys")))
	return db
}

func TestSearchPathLeftOnAPoolIsRefused(t *testing.T) {
	t.Parallel()
	eachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter entryPoint) {
		db := openWithTenant(t, idempotency.Config{})
		requireNoError(t, enter(db, "evt", writeOrder))

		mustExec(t, db, "SET search_path TO acme, public")
		requireFailure(t, enter(db, "evt", mustNotRun(t)), idempotency.ErrUnsupported)

		mustExec(t, db, "SET search_path TO plain, public") // This path still selects the same keys.
		requireNoError(t, enter(db, "evt", mustNotRun(t)))
	}, testdb.PostgreSQL)
}

func TestSearchPathMayBeChosenDeliberately(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		qualified := openWithTenant(t, idempotency.Config{Table: "public.idempotency_keys"})
		requireProcessed(t, qualified, "evt")
		mustExec(t, qualified, "SET search_path TO acme, public")
		requireReplay(t, qualified, "evt")

		db := openWithTenant(t, idempotency.Config{})
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			mustExec(t, conn, "SET search_path TO acme, public")
			requireProcessed(t, conn, "evt")
			return conn.Exec("RESET search_path").Error
		}))
		requireProcessed(t, db, "evt")
	}, testdb.PostgreSQL)
}

func TestRejectedSearchPathDoesNotAffectAConnectionHook(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWithTenant(t, idempotency.Config{})
		pool, err := db.DB()
		requireNoError(t, err)
		_, err = pool.ExecContext(t.Context(), "SET search_path TO acme, public") // The pool has one connection.
		requireNoError(t, err)
		requireError(t, viaDo(db, "evt", func(tx *gorm.DB) error { return tx.Exec("SET search_path TO plain").Error }), idempotency.ErrRefused)
		requireProcessed(t, db, "evt")
	}, testdb.PostgreSQL)
}

func TestCheckSchemaFailsWithoutAGrantOnMySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := backlogtest.WithoutInbox(t).DSNOfReader("idempotency_keys_failures")
		assertMentions(t, idempotency.CheckSchema(t.Context(), testsql.Open(t, dsn)), "denied")
	}, testdb.MySQL)
}

func TestCheckSchemaFailsWithoutAGrant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		owner := openDB(t, dbOptions{dsn: dsn})
		role := newRole(t, owner)
		db := openAsRole(t, role, dbOptions{dsn: dsn})
		for _, privileges := range []string{"SELECT, INSERT", "UPDATE, DELETE"} {
			err := idempotency.CheckSchema(t.Context(), db)
			requireError(t, err, idempotency.ErrSchema)
			if !strings.Contains(err.Error(), "GRANT SELECT, INSERT, UPDATE, DELETE ON idempotency_keys TO "+role) {
				t.Errorf("got %v, want the missing grant", err)
			}
			mustExec(t, owner, "GRANT "+privileges+" ON idempotency_keys TO "+role)
		}
		requireNoError(t, idempotency.CheckSchema(t.Context(), db))
	}, testdb.PostgreSQL)
}
