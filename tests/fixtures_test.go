package tests

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// longTimeout is longer than any wait here lasts: whoever is still waiting then waits for ever.
const longTimeout = time.Minute

// dbOptions is what a test may want different from the defaults.
type dbOptions struct {
	dsn       string         // a database of the test's own by default
	dialector gorm.Dialector // the test database's driver on dsn by default
	config    idempotency.Config
	gorm      gorm.Config
	maxConns  int // the pool's size; 0: no limit
}

// openDB gives a handle on a database of the test's own, with the plugin and the table of orders.
func openDB(t testing.TB, options dbOptions) *gorm.DB {
	t.Helper()
	if options.dialector == nil {
		if options.dsn == "" {
			options.dsn = testdb.Of(t).DSN(t)
		}
		options.dialector = testdb.Of(t).Dialector(options.dsn)
	}
	if options.gorm.Logger == nil {
		options.gorm.Logger = logger.Discard
	}
	db, err := gorm.Open(options.dialector, &options.gorm)
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxOpenConns(options.maxConns)
	requireNoError(t, db.Use(idempotency.New(options.config)))
	requireNoError(t, db.Exec(`CREATE TABLE IF NOT EXISTS orders (id `+testdb.Of(t).SerialKey+`, event text NOT NULL)`).Error)
	return db
}

// unpipelinedDialector is for tests that intervene between the completion and COMMIT, which pipelining sends together.
func unpipelinedDialector(t testing.TB, dsn string) gorm.Dialector {
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return postgres.Open(dsn)
	}
	return testdb.Of(t).Dialector(dsn)
}

// pgxDialector is pgx on a DSN. With IDEMPOTENCY_TEST_PIPELINE=on it pipelines, and everything must be as without it.
func pgxDialector(dsn string) gorm.Dialector {
	if os.Getenv("IDEMPOTENCY_TEST_PIPELINE") != "on" {
		return postgres.Open(dsn)
	}
	return pipeline.Open(dsn)
}

// newRole makes a role without rights, for the time of the test.
func newRole(t testing.TB, db *gorm.DB) string {
	t.Helper()
	role := fmt.Sprintf("role_%d", rand.Uint64()) // roles are the server's: other databases' tests make some too
	mustExec(t, db, "CREATE ROLE "+role)
	t.Cleanup(func() { mustExec(t, db.WithContext(context.Background()), "DROP OWNED BY "+role+"; DROP ROLE "+role) })
	return role
}

// openAsRole is open for a role, on a pool of one connection.
func openAsRole(t testing.TB, role string, options dbOptions) *gorm.DB {
	t.Helper()
	options.maxConns = 1
	db := openDB(t, options)
	mustExec(t, db, "SET ROLE "+role)
	return db
}

const day = 24 * time.Hour

const secret = "SECRET"

type testContextKey struct{}

var forUpdate = clause.Locking{Strength: "UPDATE"}

// openOffline is a handle with everything but a server. Registering the plugin does no I/O.
func openOffline(t testing.TB) *gorm.DB {
	t.Helper()
	pool, err := sql.Open("pgx", "postgres://nobody@127.0.0.1:1/nothing")
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{
		Logger:               logger.Discard,
		DisableAutomaticPing: true,
	})
	requireNoError(t, err)
	return db
}

// withParameter adds a parameter to a DSN: a URL, a DSN with a query, or PostgreSQL keywords.
func withParameter(dsn, name, value string) string {
	if !strings.Contains(dsn, "://") && !strings.Contains(dsn, "?") {
		return dsn + " " + name + "=" + value
	}
	value = strings.ReplaceAll(value, " ", "%20")
	if strings.Contains(dsn, "?") {
		return dsn + "&" + name + "=" + value
	}
	return dsn + "?" + name + "=" + value
}

// mustExec runs a statement of a test's own, outside of everything.
func mustExec(t testing.TB, db *gorm.DB, statement string, args ...any) {
	t.Helper()
	if err := db.Exec(statement, args...).Error; err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// queryValue gives the first column of a query's first row.
func queryValue[T any](t testing.TB, db *gorm.DB, query string, args ...any) T {
	t.Helper()
	var values []T
	if err := db.Raw(query, args...).Scan(&values).Error; err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	if len(values) == 0 {
		t.Fatalf("%s: no row", query)
	}
	return values[0]
}

// sessionID is the server process that a handle's statements run in. SQLite has none, and returns 0.
func sessionID(t testing.TB, db *gorm.DB) int {
	t.Helper()
	query := perDatabase[string]{postgres: "SELECT pg_backend_pid()", mysql: "SELECT CONNECTION_ID()", sqlite: "SELECT 0"}
	return queryValue[int](t, db, query.of(t))
}

// killSession ends the backend of a connection, and returns when it is gone.
func killSession(t testing.TB, admin *gorm.DB, pid uint32) {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		mustExec(t, admin, fmt.Sprint("KILL ", pid))
		eventually(t, "the session is gone", func() bool {
			return queryValue[int](t, admin, "SELECT count(*) FROM information_schema.processlist WHERE id = ?", pid) == 0
		})
		return
	}
	if !queryValue[bool](t, admin, "SELECT pg_terminate_backend(?)", pid) {
		t.Errorf("backend %d does not end", pid)
	}
	eventually(t, "the backend is gone", func() bool {
		return !queryValue[bool](t, admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ?)", pid)
	})
}
