//go:build exhaustive

package operations

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestSingleMigrationChangesNothingIfATableExists(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, table := range []string{"idempotency_keys", "idempotency_keys_failures", "idempotency_keys_inbox"} {
			i := emptyInstallation(t)
			i.exec("CREATE TABLE " + table + " (id INTEGER PRIMARY KEY)")
			i.exec("INSERT INTO " + table + " VALUES (1)")
			before := i.schema()

			provider := i.exportNew(migrations.WithInbox())
			_, err := provider.Up(t.Context())
			fixture.AssertMentions(t, err, "already exists")
			_, err = provider.DownTo(t.Context(), 0)
			fixture.RequireNoError(t, err)
			i.assertSchema(before)
			i.assertCount(table, 1)
		}
	})
}
