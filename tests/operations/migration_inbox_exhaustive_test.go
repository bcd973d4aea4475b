//go:build exhaustive

package operations

import (
	"strings"
	"sync"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestEachTenantGetsItsOwnInbox(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, tool := range migrationTools {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			public := newInstallation(t)
			fixture.RequireNoError(t, public.library().up())
			public.exec("CREATE SCHEMA tenant")
			tenant := openInstallation(t, fixture.WithParameter(public.dsn, "search_path", "tenant,public"))
			perTenant := migrations.WithSchemaPerTenant()
			fixture.AssertMentions(t, migrations.Up(t.Context(), tenant.pool, perTenant), "the inbox of schema public")
			fixture.AssertMentions(t, migrations.Validate(t.Context(), tenant.pool, withInboxTable(perTenant)...), "does not exist")
			fixture.AssertMentions(t, migrations.Validate(t.Context(), tenant.pool, withInboxTable()...), "each other's messages")

			fixture.RequireNoError(t, tool(tenant).up(perTenant))
			tenant.assertComplete(perTenant)
			tenant.exec(insertInboxRow)
			public.assertCount("tenant.idempotency_keys_inbox", 1)
			public.assertCount("idempotency_keys_inbox", 0)
		})
	}
}

func TestValidateRejectsAnUnusableInbox(t *testing.T) {
	t.Parallel()
	const alter = "ALTER TABLE idempotency_keys_inbox "
	const wrongKey = "it must have the primary key (event_id, source, body_hash)"
	testdb.Each(t, func(t *testing.T) {
		problems := fixture.PerDatabase[map[string]string]{
			Postgres: map[string]string{
				alter + "SET UNLOGGED":                                "it is unlogged",
				alter + "DROP CONSTRAINT idempotency_keys_inbox_pkey": wrongKey,
				alter + "ALTER run_at TYPE timestamp":                 "run_at is timestamp without time zone",
				alter + "RENAME TO renamed; CREATE VIEW idempotency_keys_inbox AS SELECT * FROM renamed": "not a view",
				"CREATE RULE lose AS ON INSERT TO idempotency_keys_inbox DO INSTEAD NOTHING":             "DROP RULE lose",
			},
			MySQL: map[string]string{
				alter + "MODIFY event_id VARBINARY(99) NOT NULL, ENGINE=MyISAM": "its engine is MyISAM",
				alter + "MODIFY source VARCHAR(255) NOT NULL":                   "source is varchar(255): want varbinary(255)",
				alter + "MODIFY body BLOB NOT NULL":                             "body is blob: want longblob",
				alter + "DROP PRIMARY KEY":                                      wrongKey,
				alter + "DROP INDEX due":                                        "run CREATE INDEX due ON",
			},
			SQLite: map[string]string{
				alter + "RENAME TO renamed; CREATE VIEW idempotency_keys_inbox AS SELECT * FROM renamed": wrongKey,
			},
		}.Of(t)
		problems[alter+"DROP COLUMN header"] = "the column header is missing"
		problems["CREATE UNIQUE INDEX one_per_event ON idempotency_keys_inbox (event_id, source)"] = wrongKey

		i := newInstallation(t)
		err := migrations.Validate(t.Context(), i.pool, migrations.WithInbox())
		fixture.AssertError(t, err, idempotency.ErrSchema)
		fixture.AssertMentions(t, err, "migrate up --inbox")
		for change, want := range problems {
			fixture.RequireNoError(t, i.library().up())
			i.exec(change)
			err := migrations.Validate(t.Context(), i.pool, migrations.WithInbox())
			fixture.AssertError(t, err, idempotency.ErrSchema)
			fixture.AssertMentions(t, err, want)
			fixture.AssertMentions(t, i.library().up(), want)
			fixture.AssertNoError(t, migrations.Validate(t.Context(), i.pool))

			if strings.Contains(change, "VIEW") {
				i.exec("DROP VIEW idempotency_keys_inbox; DROP TABLE renamed")
			}
			i.exec("DROP TABLE IF EXISTS idempotency_keys_inbox")
			fixture.AssertMentions(t, i.library().up(), "drop idempotency_goose_version_inbox too")
			i.exec("DROP TABLE idempotency_goose_version_inbox")
		}
	})
}

// REINDEX CONCURRENTLY builds an invalid copy of each index, which remains if it is cancelled.
func TestInboxIsUsableDuringAndAfterACancelledReindex(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	// A writer stops the command before it has built the first copy, and a reader before it drops the first original.
	for name, blocker := range map[string]string{
		"writer": "LOCK idempotency_keys_inbox IN ROW EXCLUSIVE MODE",
		"reader": "LOCK idempotency_keys_inbox IN ACCESS SHARE MODE",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			i := newInstallation(t)
			fixture.RequireNoError(t, i.library().up())
			release := i.hold(blocker)
			reindexed := make(chan error, 1)
			go func() {
				_, err := i.pool.ExecContext(t.Context(), "REINDEX TABLE CONCURRENTLY idempotency_keys_inbox")
				reindexed <- err
			}()
			const waitingReindex = "pg_stat_activity WHERE datname = current_database() AND query LIKE 'REINDEX%' AND wait_event = 'virtualxid'"
			fixture.Eventually(t, "REINDEX waits", func() bool { return i.count(waitingReindex) == 1 })
			i.assertUsableInboxWithInvalidKey()

			i.exec("SELECT pg_cancel_backend(pid) FROM " + waitingReindex)
			fixture.AssertMentions(t, <-reindexed, "canceling statement")
			release()
			i.assertUsableInboxWithInvalidKey()
			i.exec(insertInboxRow)

			i.exec("UPDATE pg_index SET indisvalid = false WHERE indrelid = 'idempotency_keys_inbox'::regclass AND indisunique")
			fixture.AssertMentions(t, migrations.Validate(t.Context(), i.pool, migrations.WithInbox()), "it must have the primary key")
		})
	}
}

func (i installation) assertUsableInboxWithInvalidKey() {
	i.t.Helper()
	i.assertCount("pg_index WHERE indrelid = 'idempotency_keys_inbox'::regclass AND indisunique AND NOT indisvalid", 1)
	fixture.AssertNoError(i.t, migrations.Validate(i.t.Context(), i.pool, migrations.WithInbox()))
	fixture.AssertNoError(i.t, i.library().up())

	db := fixture.OpenDB(i.t, fixture.DBOptions{DSN: i.dsn})
	report, err := doctor.Inspect(i.t.Context(), db)
	fixture.RequireNoError(i.t, err)
	if len(report.Findings) > 0 {
		i.t.Errorf("got the findings %+v, want none", report.Findings)
	}
}

// PostgreSQL can still enforce a unique index that is invalid.
func TestInvalidUniqueIndexOnTheInboxIsRejected(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	i := newInstallation(t)
	fixture.RequireNoError(t, i.library().up())
	i.exec("CREATE UNIQUE INDEX one_per_event ON idempotency_keys_inbox (event_id, source)")
	i.exec("UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'one_per_event'::regclass")
	fixture.AssertMentions(t, migrations.Validate(t.Context(), i.pool, migrations.WithInbox()), "no other unique index")
}

// inboxVersionRows counts the inbox's migrations, and goose's version 0.
var inboxVersionRows = fixture.PerDatabase[int]{Postgres: 4, MySQL: 3, SQLite: 3}

func TestInboxMigrationFollowsTheOptions(t *testing.T) {
	t.Parallel()
	eachMigrationTool(t, func(t *testing.T, i installation, tool migrationTool) {
		schema := fixture.PerDatabase[string]{Postgres: "app."}.Of(t)
		longest := schema + strings.Repeat("k", 48-len(schema))
		i.exec(fixture.PerDatabase[string]{Postgres: "CREATE SCHEMA app"}.Of(t))
		opts := []migrations.Option{
			migrations.WithTable(longest),
			migrations.WithVersionTable("versions"),
			migrations.WithPartitions(fixture.PerDatabase[int]{Postgres: 2}.Of(t)),
		}
		fixture.RequireNoError(t, tool.up(opts...))
		i.assertComplete(opts...)
		i.assertCount(longest+"_inbox", 0)
		i.assertCount("idempotency_keys_inbox", -1)
		i.assertCount("idempotency_goose_version_inbox", -1)

		fixture.RequireNoError(t, i.library().up(opts...))
		i.assertCount(schema+"versions_inbox", inboxVersionRows.Of(t))
		fixture.AssertMentions(t, i.library().up(migrations.WithVersionTable("idempotency_keys_inbox")), "all four names must differ")
	})
}

func TestInboxMigrationLeavesAnApplicationsTableAlone(t *testing.T) {
	t.Parallel()
	const own = "CREATE TABLE idempotency_keys_inbox (source varchar(9), event_id varchar(9), run_at integer, received_at integer)"
	const conflict = "idempotency_keys_inbox: rename it"
	eachMigrationTool(t, func(t *testing.T, i installation, tool migrationTool) {
		i.exec(own)
		fixture.AssertMentions(t, tool.up(), conflict)
		fixture.RequireError(t, i.library().up(), idempotency.ErrSchema)
		fixture.AssertMentions(t, migrations.Validate(t.Context(), i.pool, migrations.WithInbox()), conflict)
		if tool.down == nil {
			return
		}

		i.exec("DROP TABLE idempotency_keys_inbox")
		fixture.RequireNoError(t, tool.up())
		i.exec("DROP TABLE idempotency_keys_inbox; " + own)
		fixture.AssertMentions(t, tool.down(), conflict)
		i.assertCount("idempotency_keys_inbox", 0)
	})
}

func TestInboxMigrationRunsConcurrently(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newInstallation(t)
		table := migrations.WithTable("fresh")
		var runs sync.WaitGroup
		for range 3 {
			runs.Go(func() { fixture.AssertNoError(t, i.library().up(table)) })
			runs.Go(func() { fixture.AssertNoError(t, migrations.Up(t.Context(), i.pool, table)) })
		}
		runs.Wait()
		i.assertComplete(table)
		i.assertCount("fresh_goose_versions_inbox", inboxVersionRows.Of(t))
	})
}
