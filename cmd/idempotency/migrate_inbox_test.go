package main

import (
	"bytes"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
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
				"Dropped idempotency_keys_inbox, which was empty.|Rolled back migrations " + versions + ". Current version: " + perDatabase(t, "3", "2", "2")},
			{"", "migrate down --inbox", 1, "drops the failures table"},
			{script.String(), "migrate validate --inbox --strict --table scripted", 0, "is valid"},
			{"", "migrate export " + dir, 0, "Wrote"},
			{"", "migrate export --inbox " + dir, 0, "Wrote " + perDatabase(t, "3", "2", "2") + " migrations|_add_inbox_ordering_keys.sql|_create_idempotency_keys_inbox.sql"},
			{"", "migrate export --inbox " + dir, 0, "No files written"},
		})
	})
}
