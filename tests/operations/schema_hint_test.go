package operations

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestOnlyAMissingKeysTableSuggestsANewExport(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		admin := backends.New(store.Table{Name: store.DefaultTable})[db.Name()].Admin(db)
		wantCommand := func(err error, command string) {
			t.Helper()
			if err == nil || !strings.Contains(err.Error(), `"idempotency migrate `+command+`"`) {
				t.Errorf("got %v, want the advice %q", err, command)
			}
		}

		fixture.MustExec(t, db, "DROP TABLE idempotency_keys_failures")
		_, err := admin.ListFailures(t.Context(), store.Filter{Limit: 1})
		wantCommand(err, "export DIR")

		fixture.MustExec(t, db, "ALTER TABLE idempotency_keys DROP COLUMN completed_at")
		_, err = idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t))
		wantCommand(err, "export DIR")

		fixture.MustExec(t, db, "DROP TABLE idempotency_keys")
		_, err = idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t))
		wantCommand(err, "export DIR --new")
		_, err = admin.Sources(t.Context())
		wantCommand(err, "export DIR --new")
	})
}
