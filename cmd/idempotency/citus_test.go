package main

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestCommandsOnCitus(t *testing.T) {
	t.Parallel()
	const failure = `INSERT INTO idempotency_keys_failures VALUES ('shop', 'lost', 1, now(), now(), 'no customer')`
	runSteps(t, testdb.Citus(t).DSN(t), []step{
		{sql: keys(t, "shop", 30) + keys(t, "other", 10) + failure, args: "migrate up"},
		{args: "migrate validate"},
		{args: "list evt_2", want: "evt_20|shop|other"},
		{args: "list --failed", want: "lost|no customer"},
		{args: "show shop evt_1", want: "shop|evt_1"},
		{args: "stats --json", want: `"keys": 40|"exact": true`},
		{args: "doctor --json", want: `"keys": 40`},
		{args: "sweep --dry-run --json --retention 30d --yes", want: `"overdue": 10`},
		{args: "sweep --json --retention 30d --yes", want: `"deleted": 10,|"caught_up": true`},
		{args: "show evt_1", want: "other|evt_1"},
		{args: "retain --source other --retention 2d --yes", want: "20"},
		{args: "sweep --json --retention 30d --source other=2d --yes", want: `"deleted": 20,`},
		{args: "forget shop evt_1 --yes"},
		{args: "stats --json", want: `"keys": 9`},
	})
}
