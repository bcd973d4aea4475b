package gormtest_test

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pressly/goose/v3"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

const (
	dsnVariable   = "IDEMPOTENCY_TEST_DSN"
	childVariable = "IDEMPOTENCY_TEST_SERVER_CHILD"
)

// onEachServer runs an application's test with each kind of server in IDEMPOTENCY_TEST_DSN. gormtest reads that variable once, so
// MySQL needs another process.
func onEachServer(t *testing.T, test func(t *testing.T), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		if testdb.Of(t).Has(testdb.PostgreSQL) || isChild() {
			test(t)
			return
		}
		runInChild(t, serverDSN(t))
	}, append(needs, testdb.Server)...)
}

// serverDSN returns the DSN of the test's server, as a user would set it.
func serverDSN(t *testing.T) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return testpg.ServerDSN()
	}
	return regexp.MustCompile(`/\w+\?`).ReplaceAllString(testdb.Of(t).DSN(t), "/?")
}

func isChild() bool { return os.Getenv(childVariable) != "" }

// runInChild repeats the calling test in a new process, which has a DSN in IDEMPOTENCY_TEST_DSN.
func runInChild(t *testing.T, dsn string) {
	t.Helper()
	child := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.timeout", "3m", "-test.run", "^"+t.Name()+"$")
	child.Env = append(os.Environ(), childVariable+"=on", dsnVariable+"="+dsn)
	output, err := child.CombinedOutput()
	if err != nil || !strings.Contains(string(output), "--- PASS: "+t.Name()) {
		t.Errorf("%v\n%s", err, output)
	}
}

func connect(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	return fixture.OpenWithConfig(t, dsn, &gorm.Config{})
}

func TestApplicationRunsItsOwnGooseDirectory(t *testing.T) {
	t.Parallel()
	onEachServer(t, func(t *testing.T) {
		dialect := testdb.Of(t).Name
		dir := t.TempDir()
		orders := "-- +goose Up\nCREATE TABLE orders (id " + testdb.Of(t).SerialKey + ", event text NOT NULL);\n"
		fixture.RequireNoError(t, os.WriteFile(filepath.Join(dir, "00001_orders.sql"), []byte(orders), 0o600))
		_, err := migrations.ExportNew(dir, migrations.WithDialect(dialect))
		fixture.RequireNoError(t, err)

		db := connect(t, gormtest.EmptyDSN(t))
		if tables, err := db.Migrator().GetTables(); len(tables) > 0 || err != nil {
			t.Fatalf("got the tables %q and the error %v, want an empty database", tables, err)
		}
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		provider, err := goose.NewProvider(goose.Dialect(dialect), pool, os.DirFS(dir))
		fixture.RequireNoError(t, err)
		_, err = provider.Up(t.Context())
		fixture.RequireNoError(t, err)

		fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
		gormtest.Hammer(t, db, func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			return nil, fixture.ViaDo(db.WithContext(ctx), fmt.Sprint(event), fixture.WriteOrder)
		}, gormtest.WithEvents(2))
	})
}

func TestOpenUsesTheNamedServer(t *testing.T) {
	t.Parallel()
	onEachServer(t, func(t *testing.T) {
		for _, db := range []*gorm.DB{
			gormtest.Open(t),
			gormtest.Open(t),
			gormtest.OpenWithConfig(t, testdb.Configure(t, idempotency.Config{Table: "event_keys"})),
		} {
			if db.Name() != testdb.Of(t).Name {
				t.Fatalf("got a handle on %s", db.Name())
			}
			gormtest.MigrateInbox(t, db)
			result, err := idempotency.Do(db, "s", "e", nil, fixture.NoopHandler)
			if err != nil || result.Replayed {
				t.Fatalf("got %+v and %v, want a first delivery", result, err)
			}
			gormtest.RequireKey(t, db, "s", "e")
		}
	})
}

func TestOpenWithConfigFailsAsProductionDoesOnMySQL(t *testing.T) {
	t.Parallel()
	onEachServer(t, func(t *testing.T) {
		runTool(t, func(t testing.TB) { gormtest.OpenWithConfig(t, idempotency.Config{}) }).assertFailure(t, "Isolation must be set")
		shared := idempotency.Config{Table: "shop.event_keys", Isolation: sql.LevelReadCommitted}
		runTool(t, func(t testing.TB) { gormtest.OpenWithConfig(t, shared) }).assertFailure(t, "all tests would share")
	}, testdb.MySQL)
}

func TestMySQLDatabasesAreDropped(t *testing.T) {
	t.Parallel()
	onEachServer(t, func(t *testing.T) {
		server := connect(t, os.Getenv(dsnVariable))
		exists := func(name string) bool {
			return fixture.QueryValue[bool](t, server, "SELECT count(*) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = ?", name)
		}
		leftBehind := func(age time.Duration) string {
			name := fmt.Sprintf("gormtest_%d_%s", time.Now().Add(-age).Unix(), strings.Repeat("a", 26))
			fixture.MustExec(t, server, "CREATE DATABASE "+name)
			return name
		}
		stale := leftBehind(25 * time.Hour)
		recent := leftBehind(23 * time.Hour)

		var used string
		outcome := runTool(t, func(test testing.TB) {
			db, err := gorm.Open(mysql.Open(gormtest.DSN(test)))
			if err != nil {
				test.Fatalf("%v", err)
			}
			used = db.Migrator().CurrentDatabase()
			db.Begin().Exec("DELETE FROM idempotency_keys") // A careless test leaves its transaction open.
		})
		if outcome.text+outcome.log != "" || used == "" {
			t.Fatalf("got the database %q, the failure %q and the log %q", used, outcome.text, outcome.log)
		}
		for name, want := range map[string]bool{used: false, stale: false, recent: true} {
			if exists(name) != want {
				t.Errorf("%s: want it to exist: %t", name, want)
			}
		}
	}, testdb.MySQL)
}

// A server's own collation is kept if it has every character, because it decides which texts are equal.
func TestMySQLDatabasesStoreEveryCharacter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, collation := range []string{"latin1_swedish_ci", "utf8mb3_general_ci", "utf8mb4_bin"} {
			t.Run(collation, func(t *testing.T) {
				if !isChild() {
					runInChild(t, serverDSN(t)+"&collation_server="+collation)
					return
				}
				db := gormtest.Open(t)
				fixture.MustExec(t, db, "CREATE TABLE notes (note text)")
				fixture.MustExec(t, db, "INSERT INTO notes VALUES (?)", "🎉")
				if got := fixture.QueryValue[string](t, db, "SELECT note FROM notes"); got != "🎉" {
					t.Errorf("got %q, want the emoji", got)
				}
				got := fixture.QueryValue[string](t, db, "SELECT COLLATION(note) FROM notes")
				if strings.HasPrefix(collation, "utf8mb4") && got != collation {
					t.Errorf("got the collation %s, want that of the server", got)
				}
			})
		}
	}, testdb.MySQL)
}

func TestConfiguredServerOutlivesTheBubbleOfItsFirstTest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		if isChild() {
			openFirstInABubble(t)
			return
		}
		runInChild(t, serverDSN(t))
	}, testdb.Server)
}

func TestTemporaryServerOutlivesTheBubbleOfItsFirstTest(t *testing.T) {
	t.Parallel()
	if isChild() {
		openFirstInABubble(t)
		return
	}
	_ = testpg.Start(t, nil).Stop() // This skips the test on a machine that cannot start a server.
	runInChild(t, "")
}

// openFirstInABubble needs a process in which no test has used gormtest's server.
func openFirstInABubble(t *testing.T) {
	deliver := func(t *testing.T) {
		fixture.RequireNoError(t, fixture.ViaDo(gormtest.Open(t), "e", fixture.NoopHandler))
	}
	synctest.Test(t, deliver)
	deliver(t)
	synctest.Test(t, deliver)
}
