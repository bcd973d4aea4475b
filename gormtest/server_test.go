package gormtest

import (
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func connect(t *testing.T, dsn string) *sql.DB {
	t.Helper()
	db, err := sql.Open("pgx", dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func queryText(t *testing.T, db *sql.DB, statement string, args ...any) (text string) {
	t.Helper()
	if err := db.QueryRowContext(t.Context(), "SELECT coalesce(("+statement+")::text, '')", args...).Scan(&text); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
	return text
}

// Each test has its own database, which is dropped even if connections to it are open.
func TestDatabasesAreIsolated(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	var names sync.Map
	var openPools sync.Map // Each has a transaction that is never ended.
	t.Run("group", func(t *testing.T) {
		for i := range 8 {
			t.Run("test", func(t *testing.T) {
				t.Parallel()
				db, err := sql.Open("pgx", DSN(t))
				if err != nil {
					t.Fatal(err)
				}
				if _, duplicate := names.LoadOrStore(queryText(t, db, "SELECT current_database()"), true); duplicate {
					t.Error("another test has the same database")
				}
				if n := queryText(t, db, "SELECT count(*) FROM idempotency_keys"); n != "0" {
					t.Errorf("got %s keys in a new database, want 0", n)
				}
				if _, err := db.Exec("BEGIN; INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'e', 'd')"); err != nil {
					t.Error(err)
				}
				openPools.Store(i, db)
			})
		}
	})
	admin := connect(t, DSN(t))
	names.Range(func(name, _ any) bool {
		if queryText(t, admin, "SELECT count(*) FROM pg_database WHERE datname = $1", name) != "0" {
			t.Errorf("database %s was not dropped", name)
		}
		return true
	})
	openPools.Range(func(_, db any) bool {
		_ = db.(*sql.DB).Close()
		return true
	})
}

// GORM logs to a test only while it runs, because logging later would panic.
func TestLogEndsWithTheTest(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	var db *gorm.DB
	t.Run("ends", func(t *testing.T) { db = Open(t) })
	if err := db.Exec("SELECT 1").Error; err == nil {
		t.Error("got no error after the test ended, want a closed handle")
	}
}

// A test without a server is not skipped.
func TestNoServerFailsTheTest(t *testing.T) { //nolint:paralleltest // It replaces the server that all tests share.
	original := sharedServer
	defer func() { sharedServer = original }()
	sharedServer = func() (server, error) { return nil, errTry }
	requireFailure(t, "try again", func(test *fakeTest) { DSN(test) })
}

// The error names the environment variable, and does not reveal the password.
func TestBadServerErrorsHideThePassword(t *testing.T) {
	t.Parallel()
	for dsn, want := range map[string]string{
		"postgres://someone:hush-hush@127.0.0.1:1/postgres":    "refused",
		"postgres://someone:hush-hush/12@127.0.0.1:1/postgres": "percent-encoded",
		"someone:hush-hush@tcp(127.0.0.1:1)/":                  "refused",
		"'mysql://someone:hush-hush@127.0.0.1:1/shop'":         "refused",
		"mysql://someone:hush-hush%@127.0.0.1:1/shop":          "percent-encoded",
		"someone:hush-hush@127.0.0.1:1/shop":                   "@tcp(host:3306)",
		"file:hush.db":                                         "t.TempDir",
	} {
		_, err := openServer(dsn)
		text := fmt.Sprint(err)
		if !strings.Contains(text, want) || !strings.Contains(text, dsnVariable) || strings.Contains(text, "hush") {
			t.Errorf("got error %q, want %q and the variable, without the password", text, want)
		}
	}
}
