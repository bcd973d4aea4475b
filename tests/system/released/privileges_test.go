package released

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// On Supabase, a release has left its tables open to the HTTP API. Each way of migrating closes them, and keeps their data.
func TestStoredTablesBecomePrivate(t *testing.T) {
	t.Parallel()
	methods := map[string]func(t *testing.T, current process){
		"Up": func(_ *testing.T, current process) { current.run("migrate") },
		"goose": func(t *testing.T, current process) {
			app := project{t: t, dir: t.TempDir(), db: current.db}
			app.export(head, nil)
			app.gooseUp()
		},
		"script": func(t *testing.T, current process) {
			execScript(t, current.db, current.cli("migrate", "sql", "--dialect", "postgres"))
		},
	}
	for _, v := range writers {
		for method, migrate := range methods {
			t.Run("postgres/"+v.name+"/"+method, func(t *testing.T) {
				t.Parallel()
				db := databases["postgres"](t)
				release := process{t: t, version: v, db: db}
				current := process{t: t, version: head, db: db}
				execScript(t, db, testpg.LikeSupabase)
				release.run("migrate")
				stored := release.fill("old")
				tables := []snapshot{db.snapshot(t, "idempotency_keys")}
				if v.supports("inbox") {
					release.cli("migrate", "up", "--inbox")
					release.addMessages("old")
					tables = append(tables, db.snapshot(t, inboxTable))
				}

				migrate(t, current)
				const exposed = "(SELECT FROM information_schema.table_privileges WHERE grantee = 'anon' AND table_name LIKE 'idempotency%') AS exposed"
				if count := db.count(t, exposed); count > 0 {
					t.Errorf("got %d privileges of the API, want none", count)
				}
				current.requireReplayed(stored)
				for _, table := range tables {
					db.requireUnchanged(t, table)
				}
			})
		}
	}
}

func execScript(t *testing.T, db database, script string) {
	t.Helper()
	pool, err := db.DB.DB()
	requireNoError(t, err)
	_, err = pool.ExecContext(t.Context(), script)
	requireNoError(t, err)
}
