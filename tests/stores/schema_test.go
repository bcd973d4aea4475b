package databases_test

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
	ok(t, db.Exec("CREATE TABLE idempotency_keys (source varchar(20), event_id varchar(20), token varchar(20))").Error)
	ok(t, db.Exec("INSERT INTO idempotency_keys VALUES ('s', 'e', 'kept')").Error)
}

func requireOwnTable(t *testing.T, db *gorm.DB) {
	t.Helper()
	var rows []map[string]any
	ok(t, db.Raw("SELECT * FROM idempotency_keys WHERE token = 'kept'").Scan(&rows).Error)
	if len(rows) != 1 || len(rows[0]) != 3 {
		t.Errorf("the application's table has changed: %v", rows)
	}
}

func TestMigrationsLeaveAnApplicationsTableAlone(t *testing.T) {
	each(t, allDatabases, func(t *testing.T, k kind) {
		ctx := t.Context()
		db, pool := k.unmigrated(t, k.dsn(t), "event_keys")
		createOwnTable(t, db)
		fails(t, migrations.Up(ctx, pool), idempotency.ErrSchema, "WithTable")
		fails(t, migrations.Validate(ctx, pool), idempotency.ErrSchema, "WithTable")

		// These versions also make the default table look migrated to Down.
		ok(t, migrations.Up(ctx, pool, migrations.WithTable("event_keys"), migrations.WithVersionTable(migrations.DefaultVersionTable)))
		fails(t, migrations.Down(ctx, pool), idempotency.ErrSchema, "WithTable")
		servesOneEvent(t, db)
		requireOwnTable(t, db)
	})
}

func TestWarningsSayHowToRestoreAnIndex(t *testing.T) {
	each(t, allDatabases, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for _, index := range []string{"idx_idempotency_keys_claimed_at", "idx_idempotency_keys_expires_at"} {
			ok(t, db.Migrator().DropIndex(&idempotency.IdempotencyKey{}, index))
			_, statement, _ := strings.Cut(requireWarnings(t, db, 1)[0], ": run ")
			ok(t, db.Exec(statement).Error)
			requireWarnings(t, db, 0)
		}
	})
}
