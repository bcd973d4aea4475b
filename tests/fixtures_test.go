package tests

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// longTimeout is longer than any legitimate wait in these tests. Reaching it means that something hangs.
const longTimeout = time.Minute

// dbOptions overrides the defaults of openDB.
type dbOptions struct {
	// dsn defaults to a new database for the test.
	dsn string
	// dialector defaults to the test database's driver, opened on dsn.
	dialector gorm.Dialector
	config    idempotency.Config
	gorm      gorm.Config
	// maxConns limits the pool's size. Zero means no limit.
	maxConns int
	// keepsDefaultIsolation leaves Config.Isolation unset, whatever the suite's settings.
	keepsDefaultIsolation bool
}

// readCommitted is the choice of an application whose handlers lock ranges of rows, and do not rely on gap locks.
var readCommitted = idempotency.Config{Isolation: sql.LevelReadCommitted}

// openDB opens a database for the test, registers the plugin and creates the orders table.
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
	config := testdb.Configure(options.config)
	if options.keepsDefaultIsolation {
		config.Isolation = sql.LevelDefault
	}
	requireNoError(t, db.Use(idempotency.New(config)))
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

// newRole creates a role without privileges, and drops it when the test ends.
func newRole(t testing.TB, db *gorm.DB) string {
	t.Helper()
	// Roles are shared by all databases on the server, so the name must be unique across tests.
	role := fmt.Sprintf("role_%d", rand.Uint64())
	mustExec(t, db, "CREATE ROLE "+role)
	t.Cleanup(func() { mustExec(t, db.WithContext(context.Background()), "DROP OWNED BY "+role+"; DROP ROLE "+role) })
	return role
}

// openAsRole is like openDB, but uses a single connection that has switched to role.
func openAsRole(t testing.TB, role string, options dbOptions) *gorm.DB {
	t.Helper()
	options.maxConns = 1
	db := openDB(t, options)
	mustExec(t, db, "SET ROLE "+role)
	return db
}

const day = 24 * time.Hour

// secret marks data that must not appear in errors, logs or observations.
const secret = "SECRET"

// testContextKey is the key of a value that identifies the caller's context.
type testContextKey struct{}

var forUpdate = clause.Locking{Strength: "UPDATE"}

// openOffline returns a handle without a server. That is enough to register the plugin, which does no I/O.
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

// mustExec runs a statement, and stops the test if it fails.
func mustExec(t testing.TB, db *gorm.DB, statement string, args ...any) {
	t.Helper()
	if err := db.Exec(statement, args...).Error; err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// queryValue returns the first column of a query's first row.
func queryValue[T any](t testing.TB, db *gorm.DB, query string, args ...any) T {
	t.Helper()
	var values []T
	if err := db.Raw(query, args...).Scan(&values).Error; err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	if len(values) == 0 {
		t.Fatalf("%s: got no rows, want one", query)
	}
	return values[0]
}

// sessionID returns the ID of the server session that runs a handle's statements. SQLite has none, and returns 0.
func sessionID(t testing.TB, db *gorm.DB) int {
	t.Helper()
	query := perDatabase[string]{postgres: "SELECT pg_backend_pid()", mysql: "SELECT CONNECTION_ID()", sqlite: "SELECT 0"}
	return queryValue[int](t, db, query.of(t))
}

// processList returns the table that lists the sessions of a MySQL server, or "" for another database. On MySQL 9, the
// usual table cannot be read while another test's statement has binary data.
func processList(t testing.TB, db *gorm.DB) string {
	t.Helper()
	if !testdb.Of(t).Has(testdb.MySQL) {
		return ""
	}
	return queryValue[string](t, db, mysql.ProcessListQuery)
}

// killSession terminates a server session, and waits until it is gone.
func killSession(t testing.TB, admin *gorm.DB, pid uint32) {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		mustExec(t, admin, fmt.Sprint("KILL ", pid))
		eventually(t, "the session is gone", func() bool {
			return queryValue[int](t, admin, "SELECT count(*) FROM "+processList(t, admin)+" WHERE id = ?", pid) == 0
		})
		return
	}
	if !queryValue[bool](t, admin, "SELECT pg_terminate_backend(?)", pid) {
		t.Errorf("could not terminate backend %d", pid)
	}
	eventually(t, "the backend is gone", func() bool {
		return !queryValue[bool](t, admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ?)", pid)
	})
}
