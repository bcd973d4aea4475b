package stores_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"github.com/pressly/goose/v3"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/migrations"
)

var errDeclined = errors.New("declined")

func decline(*gorm.DB) error { return errDeclined }

// awaitReason returns the reason that is recorded for an event. A call may return before it has been written.
func awaitReason(t *testing.T, db *gorm.DB, table, id string) string {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		var reasons []string
		requireNoError(t, db.Table(table).Where("event_id = ?", id).Pluck("reason", &reasons).Error)
		if len(reasons) > 0 {
			return reasons[0]
		}
	}
	t.Fatalf("%s has no row for %s", table, id)
	return ""
}

func requireFailureRecorded(t *testing.T, db *gorm.DB, table string) {
	t.Helper()
	assertError(t, do(db, "failed", decline), errDeclined, "")
	awaitReason(t, db, table, "failed")
}

// Each SQLite driver words its errors differently.
func TestFailureReasonsWithEverySQLiteDriver(t *testing.T) {
	forEachBackend(t, sqliteBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, db.Exec(`CREATE TABLE cards (number TEXT NOT NULL UNIQUE, a, b CHECK (b <> 'SECRET'), UNIQUE (a, b));
			CREATE UNIQUE INDEX any_case ON cards (lower(number));
			CREATE TRIGGER imitate BEFORE DELETE ON cards BEGIN SELECT RAISE(ABORT, 'got UNIQUE constraint failed: SECRET.x'); END;
			INSERT INTO cards VALUES ('SECRET', 1, 1)`).Error)
		for statement, want := range map[string]string{
			"INSERT INTO cards VALUES ('secret', 2, 2)":     "unique violation, constraint any_case",
			"INSERT INTO cards VALUES ('', 1, 1)":           "unique violation, table cards",
			"INSERT INTO cards VALUES (NULL, 2, 2)":         "not-null violation, table cards, column number",
			"INSERT INTO cards VALUES ('', 2, 'SECRET')":    "check violation",
			"INSERT INTO cards (SECRET) VALUES (1)":         "undefined column",
			"DELETE FROM cards":                             "constraint violation",
			"UPDATE cards SET a = json_type('1', 'SECRET')": "result code 1",
		} {
			assertError(t, do(db, statement, func(tx *gorm.DB) error { return tx.Exec(statement).Error }), nil, "")
			got := awaitReason(t, db, "idempotency_keys_failures", statement)
			if got != "database error: "+want {
				t.Errorf("%s: got the reason %q, want %q", statement, got, want)
			}
		}
	})
}

// A driver may discard a connection whose statement it has interrupted, and the database in memory with it.
func TestFailureWriteIsNotInterruptedInMemory(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		pool, err := db.DB()
		requireNoError(t, err)
		conn, err := pool.Conn(t.Context())
		requireNoError(t, err)
		ended, cancel := context.WithCancel(t.Context())
		cancel()

		failureLog := backends.New(store.Table{Name: store.DefaultTable})[db.Name()].Failures()
		failure := store.Failure{Key: store.Key{Source: "shop", EventID: "failed"}, Times: 1, First: time.Now(), Last: time.Now()}
		requireNoError(t, failureLog.WriteFailures(ended, conn, []store.Failure{failure}))
		requireNoError(t, conn.Close())
		awaitReason(t, db, "idempotency_keys_failures", "failed")
	})
}

// Unit tests that were written before failures were recorded expect no statement for that. It must not consume the next
// expectation, however loosely that matches.
func TestFailuresAreNotSentToAMock(t *testing.T) {
	t.Parallel()
	for _, dialect := range mockDialects {
		if strings.HasPrefix(dialect.name, "postgres") {
			continue
		}
		t.Run(dialect.name, func(t *testing.T) {
			t.Parallel()
			db, mock := gormtest.NewMockWith(t, dialect.dialector)
			gormtest.Expect(mock).Claim("shop", "failed").Won().RollsBack()
			mock.ExpectExec("INSERT").WillReturnResult(sqlmock.NewResult(0, 1))

			assertError(t, do(db, "failed", decline), errDeclined, "")
			requireNoError(t, db.Exec("INSERT INTO dead_letters VALUES (1)").Error)
		})
	}
}

// Without autocommit every delivery fails. Recording that would leave a transaction with locks open on a pooled connection.
func TestFailuresLeaveNoLocksWithoutAutocommit(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		admin, dsn := b.open(t)
		db := b.connect(t, dsn+"&autocommit=0", idempotency.Config{})
		assertError(t, do(db, "failed", decline), idempotency.ErrSchema, "autocommit")
		requireNoError(t, admin.Exec("SELECT * FROM idempotency_keys_failures FOR UPDATE NOWAIT").Error)
	})
}

// The longest name that the migrations accept also fits into the names of the failures table and its index.
func TestFailuresTableWithTheLongestName(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		table := strings.Repeat("k", 48)
		db, pool := b.unmigrated(t, b.dsn(t), table)
		assertError(t, migrations.Up(t.Context(), pool, migrations.WithTable(table+"k")), nil, "too long")
		requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable(table)))
		requireFailureRecorded(t, db, table+"_failures")
	})
}

func TestMigrationsLeaveAnApplicationsFailuresTableAlone(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		ctx := t.Context()
		db, pool := b.unmigrated(t, b.dsn(t), "webhook")
		requireNoError(t, db.Exec("CREATE TABLE webhook_failures (source varchar(20), event_id varchar(20))").Error)
		opts := []migrations.Option{migrations.WithTable("webhook"), migrations.WithDialect(db.Name())}

		assertError(t, migrations.Up(ctx, pool, opts...), idempotency.ErrSchema, "already has a table webhook_failures")
		requireNoError(t, migrations.Validate(ctx, pool, opts...))
		assertProcessedOnce(t, db)
		requireNoError(t, migrations.Down(ctx, pool, opts...))

		dir := t.TempDir()
		_, err := migrations.Export(dir, opts...)
		requireNoError(t, err)
		plain, err := goose.NewProvider(goose.Dialect(strings.Replace(db.Name(), "sqlite", "sqlite3", 1)), pool, os.DirFS(dir))
		requireNoError(t, err)
		_, err = plain.Up(ctx)
		assertError(t, err, nil, "column")
		_, err = plain.DownTo(ctx, 0)
		requireNoError(t, err)
		if !db.Migrator().HasTable("webhook_failures") {
			t.Error("the application's table has been dropped")
		}
	})
}

// AutoMigrate creates only the key table. That passes Validate, and the warnings lead to the rest.
func TestWarningsAboutTheFailuresTable(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, pool := b.unmigrated(t, b.dsn(t), "")
		requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		if warning := requireWarnings(t, db, 1)[0]; !strings.Contains(warning, "idempotency_keys_failures is missing") {
			t.Errorf("got the warning %q, want one about the missing table", warning)
		}
		requireNoError(t, migrations.Up(t.Context(), pool))
		requireNoError(t, db.Migrator().DropIndex("idempotency_keys_failures", "idx_idempotency_keys_failed_at"))
		_, statement, _ := strings.Cut(requireWarnings(t, db, 1)[0], ": run ")
		requireNoError(t, db.Exec(statement).Error)
		requireWarnings(t, db, 0)
	})
}

// An application that exported the first migration gets only the second after it has upgraded.
func TestExportAddsTheFailuresTable(t *testing.T) {
	t.Parallel()
	for _, dialect := range []string{"mysql", "sqlite"} {
		dir := t.TempDir()
		first, err := migrations.Export(dir, migrations.WithDialect(dialect))
		requireNoError(t, err)
		requireNoError(t, os.Remove(first[1]))

		added, err := migrations.Export(dir, migrations.WithDialect(dialect))
		requireNoError(t, err)
		if len(added) != 1 || added[0] <= first[0] || !strings.HasSuffix(added[0], "_failures.sql") {
			t.Errorf("%s: exported %q after %q, want only the failures table", dialect, added, first[0])
		}
	}
}
