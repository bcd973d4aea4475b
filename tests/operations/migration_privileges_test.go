package operations

import (
	"crypto/rand"
	"database/sql"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestUpFailsIfItMayNotCreateTheFailuresTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		owner, err := admin.DB()
		fixture.RequireNoError(t, err)
		for _, tables := range [][]string{{"*"}, {"idempotency_keys", migrations.DefaultVersionTable}} {
			fixture.RequireNoError(t, migrations.Down(t.Context(), owner))
			user := rand.Text()
			fixture.MustExec(t, admin, "CREATE USER '"+user+"'@localhost")
			for _, table := range tables {
				fixture.MustExec(t, admin, "GRANT SELECT, INSERT, UPDATE, DELETE ON "+table+" TO '"+user+"'@localhost")
			}
			service, err := sql.Open("mysql", strings.Replace(dsn, "root", user, 1))
			fixture.RequireNoError(t, err)
			t.Cleanup(func() { _ = service.Close() })

			err = migrations.Up(t.Context(), service)
			fixture.AssertMentions(t, err, "migration 2 failed and was not applied")
			fixture.AssertMentions(t, err, "run migrations as a role")
			warnings, err := migrations.Warnings(t.Context(), service)
			if err != nil || len(warnings) != 1 || !strings.Contains(warnings[0], "idempotency_keys_failures is missing") {
				t.Errorf("got %q, %v; want a warning about the failures table", warnings, err)
			}

			fixture.RequireNoError(t, migrations.Up(t.Context(), owner))
			fixture.MustExec(t, admin, "SELECT * FROM idempotency_keys_failures")
		}
	}, testdb.MySQL)
}
