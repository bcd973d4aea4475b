//go:build exhaustive

package operations

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests migrate during a deploy: alongside deliveries, backups and other replicas.

const (
	readInbox  = "SELECT count(*) FROM idempotency_keys_inbox"
	writeInbox = "DELETE FROM idempotency_keys_inbox WHERE false" // It locks the table, but no row.

	orderingFailure = "migration 1002 failed"
	indexWarning    = "an index may be missing until you migrate again"
)

// hold runs statements in another process's transaction, which stays open until release is called or the test ends.
func (i installation) hold(statements ...string) (release func()) {
	i.t.Helper()
	tx := openInstallation(i.t, i.dsn).db.Begin()
	release = func() { tx.Rollback() }
	i.t.Cleanup(release)
	for _, statement := range statements {
		fixture.MustExec(i.t, tx, statement)
	}
	return release
}

// start migrates as a service with a startup deadline does, checks that it could start, and returns its log.
func (i installation) start(deadline time.Duration) string {
	i.t.Helper()
	ctx, cancel := context.WithTimeout(i.t.Context(), deadline)
	defer cancel()
	var log strings.Builder
	fixture.AssertNoError(i.t, migrations.Up(ctx, i.pool, migrations.WithInbox(), migrations.WithLogger(slog.New(slog.NewTextHandler(&log, nil)))))
	fixture.AssertNoError(i.t, ctx.Err())
	return log.String()
}

// failToStart is start for a migration that must fail. It returns the log, followed by the error.
func (i installation) failToStart(deadline time.Duration) string {
	i.t.Helper()
	ctx, cancel := context.WithTimeout(i.t.Context(), deadline)
	defer cancel()
	var log strings.Builder
	err := migrations.Up(ctx, i.pool, migrations.WithInbox(), migrations.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
	if err == nil {
		i.t.Error("Up has succeeded, want an error")
	}
	return fmt.Sprint(&log, err)
}

func (i installation) assertPending(want ...int64) {
	i.t.Helper()
	statuses, err := migrations.Status(i.t.Context(), i.pool, migrations.WithInbox())
	fixture.AssertNoError(i.t, err)
	var got []int64
	for _, status := range slices.DeleteFunc(statuses, migrations.MigrationStatus.Applied) {
		got = append(got, status.Version)
	}
	if !slices.Equal(got, want) {
		i.t.Errorf("got the pending migrations %v, want %v", got, want)
	}
}

func (i installation) assertOrderingPending() {
	i.t.Helper()
	i.assertPending(fixture.PerDatabase[[]int64]{Postgres: []int64{1002, 1003}, MySQL: []int64{1002}, SQLite: []int64{1002}}.Of(i.t)...)
}

func assertLogHas(t *testing.T, log string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(log, part) {
			t.Errorf("got the log %q, want %q in it", log, part)
		}
	}
}

func TestMigrationsWhoseResultsExistAreOnlyRecorded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := emptyInstallation(t)
		_, err := i.exportNew(migrations.WithInbox()).Up(t.Context())
		fixture.RequireNoError(t, err)
		before := i.schema()
		if testdb.Of(t).Has(testdb.RowLocks) { // SQLite's only writer would block the records too.
			i.hold(writeInbox, "DELETE FROM idempotency_keys WHERE false", "DELETE FROM idempotency_keys_failures WHERE false")
		}
		i.start(time.Minute)
		i.assertPending()
		i.assertSchema(before)

		if testdb.Of(t).Has(testdb.PostgreSQL) {
			i.exec("DROP TABLE idempotency_goose_version, idempotency_goose_version_inbox")
			fixture.RequireNoError(t, openInstallation(t, fixture.WithParameter(i.dsn, "statement_timeout", "30s")).script().up())
			i.assertPending()
		}
	})
}

func TestScriptDoesNotAdoptTheInboxOfALaterSchema(t *testing.T) {
	t.Parallel()
	public := newInstallation(t)
	fixture.RequireNoError(t, public.library().up())
	public.exec("CREATE SCHEMA tenant; CREATE TABLE tenant.idempotency_keys (LIKE idempotency_keys INCLUDING ALL)")
	fixture.RequireNoError(t, openInstallation(t, fixture.WithParameter(public.dsn, "search_path", "tenant,public")).script().up())
	public.assertCount("tenant.idempotency_keys_failures", 0)
	public.assertCount("tenant.idempotency_keys_inbox", 0)
}

// A replica that has seen migration 1002 as pending must not lock the table while the first one builds its indexes.
func TestReplicaDoesNotWaitForAnotherReplicasIndexBuild(t *testing.T) {
	t.Parallel()
	i := installationBeforeOrdering(t)
	i.exec(growInbox)
	endQuery := i.hold("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SELECT 1")
	var first sync.WaitGroup
	first.Go(func() { i.start(time.Minute) })
	const builders = "SELECT count(*) FROM pg_stat_progress_create_index WHERE datname = current_database()"
	fixture.Eventually(t, "the first replica builds an index", func() bool { return fixture.QueryValue[int](t, i.db, builders) > 0 })

	i.exec("DELETE FROM idempotency_goose_version_inbox WHERE version_id = 1002")
	assertLogHas(t, i.start(time.Minute), "level=INFO", "another process is building")
	i.assertPending(1003)
	endQuery()
	first.Wait()
	i.assertPending()
	i.assertOrdering(1100)
}

func TestEveryReplicaGetsOrderingKeysOnABusyInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		i.exec(fixture.PerDatabase[string]{Postgres: growInbox}.Of(t))
		ctx, stop := context.WithCancel(t.Context())
		var producers, replicas sync.WaitGroup
		for range 3 {
			producers.Go(func() {
				for ctx.Err() == nil {
					tx := i.db.Begin()
					fixture.AssertNoError(t, tx.Exec(writeInbox).Error)
					time.Sleep(30 * time.Millisecond) // The producers' transactions must overlap.
					fixture.AssertNoError(t, tx.Commit().Error)
					time.Sleep(fixture.PerDatabase[time.Duration]{SQLite: 200 * time.Millisecond}.Of(t)) // Its writers do not queue.
				}
			})
		}
		for range 6 {
			replicas.Go(func() {
				i.start(time.Minute)
				i.assertCount("idempotency_keys_inbox WHERE ordering_key IS NOT NULL", 0)
			})
		}
		replicas.Wait()
		stop()
		producers.Wait()
		i.assertPending()
		i.assertComplete()
	})
}

func TestServiceWithADeadlineFailsToMigrateDuringABackup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		if testdb.Of(t).Has(testdb.MySQL) { // Restoring the server's default must not be enough.
			i = openInstallation(t, fixture.WithParameter(i.dsn, "lock_wait_timeout", "77"))
		}
		i.pool.SetMaxOpenConns(1)
		lockWait := fixture.PerDatabase[string]{Postgres: "SHOW lock_timeout", MySQL: "SELECT @@lock_wait_timeout", SQLite: "PRAGMA busy_timeout"}.Of(t)
		before := fixture.QueryValue[string](t, i.db, lockWait)
		endBackup := i.hold(fixture.PerDatabase[string]{Postgres: readInbox, MySQL: readInbox, SQLite: writeInbox}.Of(t))

		assertLogHas(t, i.failToStart(3*time.Second), orderingFailure, "no backup")
		i.assertOrderingPending()
		if after := fixture.QueryValue[string](t, i.db, lockWait); after != before {
			t.Errorf("the connection waits %s for a lock, want %s", after, before)
		}
		endBackup()
		i.start(time.Minute)
		i.assertOrdering(0)
	})
}

func TestServiceWithAStatementTimeoutFailsToMigrateDuringABackup(t *testing.T) {
	t.Parallel()
	i := installationBeforeOrdering(t)
	i.hold(readInbox)
	service := openInstallation(t, fixture.WithParameter(i.dsn, "statement_timeout", "3s"))
	assertLogHas(t, service.failToStart(time.Minute), orderingFailure, "statement timeout")
}

// Without WAL, a reader blocks only the commit. The application's later writes must not join that transaction.
func TestBlockedCommitLeavesNoTransactionOpen(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		settings := strings.NewReplacer("journal_mode(WAL)", "journal_mode(DELETE)", "busy_timeout(20000)", "busy_timeout(100)")
		i := openInstallation(t, settings.Replace(testdb.Of(t).FirstInboxDSN(t)))
		i.pool.SetMaxOpenConns(1)
		endBackup := i.hold(readInbox)
		assertLogHas(t, i.failToStart(time.Minute), orderingFailure, "database is locked")
		endBackup()
		fixture.MustExec(t, i.db, insertInboxRow)
		openInstallation(t, i.dsn).assertCount("idempotency_keys_inbox", 1)
		i.assertOrderingPending()
	}, testdb.SQLite)
}

func TestReplicasWaitForABackupTogether(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		endBackup := i.hold(readInbox)
		logs := make([]string, 3)
		var replicas sync.WaitGroup
		for n := range logs {
			replicas.Go(func() { logs[n] = i.failToStart(time.Hour) })
		}
		replicas.Wait()
		for _, log := range logs {
			assertLogHas(t, log, "migration 1002 is still in progress", orderingFailure)
		}
		if turns := strings.Count(strings.Join(logs, ""), "SQLSTATE 55P03"); turns > 1 {
			t.Errorf("%d replicas took a whole turn under PostgreSQL's migration lock, want at most one", turns)
		}
		endBackup()
		i.start(time.Minute)
		i.assertOrdering(0)
	}, testdb.RowLocks)
}

// The limit for concurrent runs must not apply to a pipeline's only run.
func TestSingleRunOutlastsAVacuum(t *testing.T) {
	t.Parallel()
	i := installationBeforeOrdering(t)
	endVacuum := i.hold("LOCK TABLE idempotency_keys_inbox IN SHARE UPDATE EXCLUSIVE MODE")
	var pipeline sync.WaitGroup
	pipeline.Go(func() { i.start(time.Hour) })
	const waiters = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
	fixture.Eventually(t, "the pipeline waits", func() bool { return fixture.QueryValue[int](t, i.db, waiters) > 0 })
	assertLogHas(t, i.failToStart(time.Minute), orderingFailure, "behind another process")
	endVacuum()
	pipeline.Wait()
	i.assertOrdering(0)
}

func TestUpLogsWhyAnIndexIsMissing(t *testing.T) {
	t.Parallel()
	for _, index := range []string{"idx_idempotency_keys_expires_at", "idx_idempotency_keys_inbox_order"} {
		t.Run(index, func(t *testing.T) {
			t.Parallel()
			i := openInstallation(t, testdb.Of(t).InboxDSN(t))
			i.exec("DROP INDEX " + index)
			i.hold(writeInbox, "DELETE FROM idempotency_keys WHERE false")
			impatient := openInstallation(t, fixture.WithParameter(i.dsn, "lock_timeout", "100ms"))
			assertLogHas(t, impatient.start(time.Minute), indexWarning, index, "lock timeout")
			assertLogHas(t, i.start(6*time.Second), indexWarning, index, "deadline exceeded")
		})
	}
}

func TestPrintedStatementsRepairAnInterruptedBuild(t *testing.T) {
	t.Parallel()
	i := openInstallation(t, testdb.Of(t).InboxDSN(t))
	i.exec("DROP INDEX idx_idempotency_keys_inbox_order, idx_idempotency_keys_failed_at")
	release := i.hold(writeInbox)
	openInstallation(t, fixture.WithParameter(i.dsn, "lock_timeout", "100ms")).start(time.Minute)
	release()

	repair := func(want ...string) {
		warnings, err := migrations.Warnings(t.Context(), i.pool, migrations.WithInbox())
		if err != nil || len(warnings) != len(want) {
			t.Fatalf("got %q, %v; want %q", warnings, err, want)
		}
		for n, warning := range warnings {
			_, statement, _ := strings.Cut(warning, ": run ")
			assertLogHas(t, statement, want[n])
			i.exec(statement)
		}
		i.assertComplete()
	}
	repair("CREATE INDEX CONCURRENTLY", "DROP INDEX CONCURRENTLY", "CREATE INDEX CONCURRENTLY")

	i.exec(`ALTER TABLE idempotency_keys_failures RENAME TO old;
		CREATE TABLE idempotency_keys_failures (LIKE old) PARTITION BY HASH (source); DROP TABLE old`)
	repair(`CREATE INDEX "idx`)
}

func TestUpCompletesAPartlyAppliedMigration(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		const add = "ALTER TABLE idempotency_keys_inbox ADD "
		i.exec(add + "ordering_key " + fixture.PerDatabase[string]{Postgres: "TEXT", MySQL: "VARBINARY(255)", SQLite: "TEXT"}.Of(t))
		i.exec(add + "ordering_position BIGINT")
		if testdb.Of(t).Has(testdb.MySQL) { // Its file adds all columns or none.
			assertLogHas(t, i.failToStart(time.Minute), orderingFailure, "only some of its columns")
			i.assertOrderingPending()
			i.exec(add + "held_until DATETIME(6), DROP KEY ordering, DROP KEY running")
		}
		i.start(time.Minute)
		i.assertPending()
		i.assertOrdering(0)
	})
}

// The migration's file has already restored the setting when Up finds that a column is missing.
func TestFailedMigrationKeepsTheConnectionsLockWait(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := installationBeforeOrdering(t)
		i.pool.SetMaxOpenConns(1)
		i.exec("ALTER TABLE idempotency_keys_inbox ADD ordering_key VARBINARY(255), ADD ordering_position BIGINT")
		const want = 77
		fixture.MustExec(t, i.db, "SET lock_wait_timeout = ?", want)

		assertLogHas(t, i.failToStart(time.Minute), orderingFailure, "only some of its columns")
		if got := fixture.QueryValue[int](t, i.db, "SELECT @@lock_wait_timeout"); got != want {
			t.Errorf("the connection waits %d seconds for a lock, want %d", got, want)
		}
	}, testdb.MySQL)
}

func TestRequiredMigrationFailsAtTheDeadline(t *testing.T) {
	t.Parallel()
	i := openInstallation(t, testdb.Of(t).InboxDSN(t))
	i.exec("ALTER TABLE idempotency_keys DROP expires_at; DELETE FROM idempotency_goose_version WHERE version_id >= 2")
	endBackup := i.hold("SELECT count(*) FROM idempotency_keys")
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	fixture.AssertError(t, migrations.Up(ctx, i.pool), context.DeadlineExceeded)
	i.assertPending(2, 3, 4)
	endBackup()
	i.start(time.Minute)
	i.assertPending()
}
