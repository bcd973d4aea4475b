package claims

import (
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests need no cluster. TestCitus checks the same behaviour on a real one.

func TestMigrationTreatsDistributedTableAsLarge(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	fixture.MustExec(t, db, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
	fixture.MustExec(t, db, firstMigration(t))
	fixture.MustExec(t, db, testdb.SimulateCitus)
	assertIndexIsBuiltConcurrently(t, db)
}

func TestBatchDisablesShardLocksOnlyForItsClaim(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	const setting = "current_setting('citus.enable_deadlock_prevention', true)"
	fixture.MustExec(t, db, "ALTER TABLE idempotency_keys ADD COLUMN shard_locks text DEFAULT "+setting)
	tx := db.Begin()
	defer tx.Rollback()
	fixture.MustExec(t, tx, "SET LOCAL citus.enable_deadlock_prevention = 'on'")

	var inHandler string
	_, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "b"), func(tx *gorm.DB, _ []idempotency.Event) error {
		return tx.Raw("SELECT " + setting).Scan(&inHandler).Error
	})
	fixture.RequireNoError(t, err)
	inClaim := fixture.QueryValue[string](t, tx, "SELECT max(shard_locks) FROM idempotency_keys")
	if inClaim != "off" || inHandler != "on" {
		t.Errorf("got shard locks %s in the claim and %s in the handler, want off and on", inClaim, inHandler)
	}
}

// firstMigration returns the Up section of migration 1.
func firstMigration(t *testing.T) string {
	t.Helper()
	text, err := migrations.FS.ReadFile("00001_create_idempotency_keys.sql")
	fixture.RequireNoError(t, err)
	up, _, _ := strings.Cut(string(text), "-- +goose Down")
	return up
}

// assertIndexIsBuiltConcurrently migrates a table from version 1. The script runs the transactional migrations, during
// which deliveries wait, and must not build the index on expires_at. Up then builds it.
func assertIndexIsBuiltConcurrently(t *testing.T, db *gorm.DB) {
	t.Helper()
	pool, err := db.DB()
	fixture.RequireNoError(t, err)
	script, err := migrations.SQL()
	fixture.RequireNoError(t, err)
	_, err = pool.ExecContext(t.Context(), script)
	fixture.RequireNoError(t, err)
	const hasIndex = "SELECT to_regclass('idx_idempotency_keys_expires_at') IS NOT NULL"
	if fixture.QueryValue[bool](t, db, hasIndex) {
		t.Error("got the index from a transactional migration, want none")
	}

	fixture.RequireNoError(t, migrations.Up(t.Context(), pool))
	warnings, err := migrations.Warnings(t.Context(), pool)
	if err != nil || len(warnings) > 0 {
		t.Errorf("after Up: got the warnings %q, %v; want none", warnings, err)
	}
}
