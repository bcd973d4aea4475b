package main

import (
	"bytes"
	"crypto/rand"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestMigrateWithInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dir := t.TempDir()
		var script bytes.Buffer
		args := "migrate sql --inbox --table scripted --dialect " + testdb.Of(t).Name
		if status := run(t.Context(), strings.Fields(args), &script, &script); status != 0 {
			t.Fatal(&script)
		}
		const file = "01001_create_idempotency_keys_inbox.sql"
		const add = `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, running, attempts, pauses, received_at,
			failed_at, last_error, header, body)
			VALUES ('1', 's', 'h', false, 0, 0, CURRENT_TIMESTAMP, '2026-01-01 00:00:00.000000', '', '', '')`
		versions := perDatabase(t, "1001, 1002 and 1003", "1001 and 1002", "1001 and 1002")
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{"", "migrate validate --strict", 0, "is valid"},
			{"", "migrate validate --inbox", 2, "idempotency_keys_inbox cannot be used|migrate up --inbox"},
			{"", "migrate status --inbox", 0, file + "|  pending"},
			{"", "migrate up --inbox", 0, file + " (|idempotency_keys is up to date|idempotency_keys_inbox is up to date"},
			{"", "migrate status --inbox", 0, file},
			{"", "migrate status --inbox --json", 0, `Z",` + "\n      " + `"name": "` + file + `"|"version": 1001`},
			{"", "migrate validate --inbox --strict", 0, "is valid"},
			{"", "migrate down", 1, "drops the failures table"},
			{"", "migrate down --inbox", 1, "nothing was changed|migrations " + versions + " drops the inbox table idempotency_keys_inbox"},
			{add, "migrate down --inbox --yes", 1, "idempotency_keys_inbox was not dropped|process or discard them"},
			{"DELETE FROM idempotency_keys_inbox", "migrate down --inbox --yes", 0,
				"Dropped idempotency_keys_inbox, which was empty.|Rolled back migrations " + versions + ". Current version: " + perDatabase(t, "4", "2", "2")},
			{"", "migrate down --inbox", 1, "nothing to roll back"},
			{"", "migrate down --inbox --yes", 0, "Nothing was rolled back."},
			{"", "migrate down --inbox --yes", 0, "Nothing was rolled back."},
			{"", "migrate validate --strict", 0, "is valid"},
			{script.String(), "migrate validate --inbox --strict --table scripted", 0, "is valid"},
			{"", "migrate export " + dir, 0, "Wrote"},
			{"", "migrate export --inbox " + dir, 0, "Wrote " + perDatabase(t, "3", "2", "2") + " migrations|_add_inbox_ordering_keys.sql|_create_idempotency_keys_inbox.sql"},
			{"", "migrate export --inbox " + dir, 0, "No files written"},
		})
	})
}

func TestMigrateReportsThatOrderingKeysAreMissing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).FirstInboxDSN(t)
		runSteps(t, dsn, []step{
			{"", "migrate validate --inbox", 2, "lacks the migration for ordering keys|idempotency migrate up --inbox"},
			{"", "migrate up --strict", 0, "is up to date"},
		})

		writer := testsql.Open(t, dsn).Begin()
		defer writer.Rollback()
		if err := writer.Exec("DELETE FROM idempotency_keys_inbox").Error; err != nil {
			t.Fatal(err)
		}
		user := rand.Text()
		testsql.Exec(t, dsn, perDatabase(t, "", "CREATE USER '"+user+"'@localhost; GRANT SELECT ON * TO '"+user+"'@localhost", ""))
		restricted := perDatabase(t,
			dsn+"&statement_timeout=2s",
			strings.Replace(dsn, "root", user, 1),
			strings.Replace(dsn, "busy_timeout(20000)", "busy_timeout(100)", 1))
		cause := "migration 1002 failed|" + perDatabase(t, "statement timeout", "ALTER command denied", "database is locked")
		runSteps(t, restricted, []step{{"", "migrate up --inbox", 1, cause}})
		writer.Rollback()

		runSteps(t, dsn, []step{{"", "migrate up --inbox --strict", 0, "idempotency_keys_inbox is up to date"}})
		var out, notes bytes.Buffer
		if status := run(t.Context(), []string{"migrate", "validate", "--inbox", "--dsn", dsn}, &out, &notes); status != 0 || notes.Len() > 0 {
			t.Errorf("got status %d and %q, want 0 and no note", status, &notes)
		}
		runSteps(t, dsn, []step{
			{"ALTER TABLE idempotency_keys_inbox DROP COLUMN held_until", "migrate up --inbox", 2, "lacks a column for ordering keys"},
		})
	})
}
