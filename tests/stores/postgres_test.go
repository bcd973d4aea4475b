package stores_test

import (
	"database/sql"
	"slices"
	"testing"

	"gorm.io/driver/postgres"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

// allDatabases adds PostgreSQL to sharedBackends, for tests that run unchanged on every database.
var allDatabases = slices.Concat([]backend{{name: "postgres", dialector: postgres.Open, dsn: emptyPostgres}}, sharedBackends)

func emptyPostgres(t testing.TB) string {
	t.Helper()
	dsn := gormtest.DSN(t)
	pool, err := sql.Open("pgx", dsn)
	requireNoError(t, err)
	defer pool.Close()
	_, err = pool.Exec("DROP TABLE idempotency_keys, idempotency_keys_failures, idempotency_goose_version")
	requireNoError(t, err)
	return dsn
}
