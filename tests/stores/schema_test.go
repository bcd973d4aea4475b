package stores_test

import (
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// createOwnTable creates an application's table that has the default name, and shares some columns with ours.
func createOwnTable(t *testing.T, db *gorm.DB) {
	t.Helper()
	requireNoError(t, db.Exec("CREATE TABLE idempotency_keys (source varchar(20), event_id varchar(20), token varchar(20))").Error)
	requireNoError(t, db.Exec("INSERT INTO idempotency_keys VALUES ('s', 'e', 'kept')").Error)
}

func requireOwnTable(t *testing.T, db *gorm.DB) {
	t.Helper()
	var rows []map[string]any
	requireNoError(t, db.Raw("SELECT * FROM idempotency_keys WHERE token = 'kept'").Scan(&rows).Error)
	if len(rows) != 1 || len(rows[0]) != 3 {
		t.Errorf("the application's table has changed: %v", rows)
	}
}

func TestMigrationsLeaveAnApplicationsTableAlone(t *testing.T) {
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		ctx := t.Context()
		db, pool := b.unmigrated(t, b.dsn(t), "event_keys")
		createOwnTable(t, db)
		assertError(t, migrations.Up(ctx, pool), idempotency.ErrSchema, "WithTable")
		assertError(t, migrations.Validate(ctx, pool), idempotency.ErrSchema, "WithTable")

		// These versions also make the default table look migrated to Down.
		requireNoError(t, migrations.Up(ctx, pool, migrations.WithTable("event_keys"), migrations.WithVersionTable(migrations.DefaultVersionTable)))
		assertError(t, migrations.Down(ctx, pool), idempotency.ErrSchema, "WithTable")
		assertProcessedOnce(t, db)
		requireOwnTable(t, db)
	})
}

func TestWarningsIncludeTheSQLToRestoreAnIndex(t *testing.T) {
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		for _, index := range []string{"idx_idempotency_keys_claimed_at", "idx_idempotency_keys_expires_at"} {
			requireNoError(t, db.Migrator().DropIndex(&idempotency.IdempotencyKey{}, index))
			_, statement, _ := strings.Cut(requireWarnings(t, db, 1)[0], ": run ")
			requireNoError(t, db.Exec(statement).Error)
			requireWarnings(t, db, 0)
		}
	})
}
