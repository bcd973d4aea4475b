package operations

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func installationBeforeOrdering(t *testing.T) installation {
	t.Helper()
	return openInstallation(t, testdb.Of(t).FirstInboxDSN(t))
}

// assertOrdering checks the columns, the indexes, and that the table has kept its rows.
func (i installation) assertOrdering(rows int) {
	i.t.Helper()
	i.assertCount("idempotency_keys_inbox WHERE ordering_key IS NULL AND ordering_position IS NULL AND held_until IS NULL", rows)
	i.assertComplete()
}

// The sqlite3 shell continues after a failed statement.
func TestUpRepairsAnInboxOnWhichTheScriptFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		script, err := migrations.SQL(migrations.WithInbox(), migrations.WithDialect("sqlite"))
		fixture.RequireNoError(t, err)
		for statement := range strings.SplitSeq(script, ";\n") {
			_, _ = i.db.ConnPool.ExecContext(t.Context(), statement)
		}
		fixture.RequireNoError(t, i.library().up())
		i.assertOrdering(0)
	}, testdb.SQLite)
}

func TestEachToolAddsOrderingKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, newTool := range migrationTools {
			i := installationBeforeOrdering(t)
			i.exec(insertInboxRow)
			if name == "SQL" && testdb.Of(t).Has(testdb.SQLite) { // The script cannot add a column to an existing table.
				fixture.AssertMentions(t, newTool(i).up(), "no such column")
				script, err := migrations.SQL(migrations.WithInbox(), migrations.WithDialect("sqlite"))
				fixture.RequireNoError(t, err)
				i.exec(strings.ReplaceAll(script, "\n-- ALTER", "\nALTER"))
			}
			fixture.RequireNoError(t, newTool(i).up())
			i.assertOrdering(1)
			fixture.RequireNoError(t, i.library().up())
			i.assertOrdering(1)
		}
	})
}

func TestOrderingMigrationLetsDeliveriesPass(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		i.pool.SetMaxOpenConns(1)
		lockTimeout := fixture.PerDatabase[string]{Postgres: "SHOW lock_timeout", MySQL: "SELECT @@lock_wait_timeout"}.Of(t)
		before := fixture.QueryValue[string](t, i.db, lockTimeout)
		other := openInstallation(t, i.dsn)
		open := other.db.Begin()
		defer open.Rollback()
		fixture.MustExec(t, open, "DELETE FROM idempotency_keys_inbox WHERE false") // This locks the table, but no row.

		done := make(chan error, 1)
		go func() { done <- i.library().up() }()
		waiters := fixture.PerDatabase[string]{
			Postgres: "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event IN ('relation', 'PgSleep')",
			MySQL:    "SELECT count(*) FROM " + fixture.ProcessList(t, other.db) + " WHERE DB = DATABASE() AND STATE LIKE '%metadata lock'",
		}
		fixture.Eventually(t, "the migration waits", func() bool { return fixture.QueryValue[int](t, other.db, waiters.Of(t)) > 0 })
		fixture.MustExec(t, other.db, insertInboxRow)
		fixture.RequireNoError(t, open.Commit().Error)
		fixture.RequireNoError(t, <-done)
		i.assertOrdering(1)
		if after := fixture.QueryValue[string](t, i.db, lockTimeout); after != before {
			t.Errorf("the connection's lock timeout is %s, want %s", after, before)
		}
	}, testdb.RowLocks)
}

// growInbox gives a PostgreSQL inbox 1,100 rows and more than 8 MB.
const growInbox = `ALTER TABLE idempotency_keys_inbox SET (fillfactor = 10);
	INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, run_at, running, attempts, pauses, received_at, last_error, header, body)
	SELECT n, 's', 'h', now(), false, 0, 0, now(), repeat('-', 1000), '', '' FROM generate_series(1, 1100) AS n`

// The invalid index stands for an interrupted build.
func TestOrderingIndexesOfALargeInboxAreBuiltConcurrently(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"Up", "Export"} {
		i := installationBeforeOrdering(t)
		i.exec(growInbox)
		fixture.RequireNoError(t, i.script().up())
		warnings, err := migrations.Warnings(t.Context(), i.pool, migrations.WithInbox())
		if err != nil || len(warnings) != 2 {
			t.Fatalf("got %q, %v; want a warning for each index", warnings, err)
		}
		_, err = i.pool.Exec("CREATE INDEX CONCURRENTLY idx_idempotency_keys_inbox_order ON idempotency_keys_inbox (ordering_key, (1 / pauses))")
		fixture.AssertMentions(t, err, "division by zero")

		fixture.RequireNoError(t, migrationTools[name](i).up())
		i.assertOrdering(1100)
	}
}

func TestUpFailsForARoleThatMayNotAddOrderingKeys(t *testing.T) {
	t.Parallel()
	owner := installationBeforeOrdering(t)
	role := fixture.NewRole(t, owner.db)
	owner.exec("GRANT SELECT ON idempotency_goose_version, idempotency_goose_version_inbox TO " + role)
	pool, err := fixture.OpenAsRole(t, role, fixture.DBOptions{DSN: owner.dsn}).DB()
	fixture.RequireNoError(t, err)
	fixture.AssertMentions(t, migrations.Up(t.Context(), pool, migrations.WithInbox()), "run migrations as a role")
}

func TestConcurrentRunsAddOrderingKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		const runs = 4
		done := make(chan error, runs)
		for range runs {
			go func() { done <- i.library().up() }()
		}
		for range runs {
			fixture.RequireNoError(t, <-done)
		}
		i.assertOrdering(0)
	})
}
