package operations

import (
	"errors"
	"fmt"
	"log"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// revertToFirstMigration leaves the schema as the first migration creates it.
func revertToFirstMigration(t *testing.T, db *gorm.DB) {
	t.Helper()
	fixture.MustExec(t, db, `ALTER TABLE idempotency_keys DROP COLUMN expires_at, DROP COLUMN response_body;
		DROP TABLE idempotency_keys_failures; DELETE FROM idempotency_goose_version WHERE version_id > 1`)
}

// A process that starts before the migrations warns once, and stores expiry times as soon as they have run.
func TestDeliveriesWorkAcrossAMigration(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var logged strings.Builder
		warnings := logger.New(log.New(&logged, "", 0), logger.Config{LogLevel: logger.Warn})
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1, GORM: gorm.Config{Logger: warnings}})
		revertToFirstMigration(t, db)
		hasExpiry := func(id string) bool {
			key, err := idempotency.Lookup(t.Context(), db, "s", id)
			fixture.RequireNoError(t, err)
			return key.ExpiresAt != nil
		}

		for _, id := range []string{"before", "größe"} {
			fixture.RequireProcessed(t, db, id)
			fixture.RequireReplay(t, db, id)
			if hasExpiry(id) {
				t.Errorf("%s has an expiry time without the column", id)
			}
		}
		if strings.Count(logged.String(), "expires_at") != 1 || !strings.Contains(logged.String(), "goose up") {
			t.Errorf("got log %q, want one warning that names the command", logged.String())
		}
		err := idempotency.CheckSchema(t.Context(), db)
		if !errors.Is(err, idempotency.ErrSchema) || strings.Count(err.Error(), "idempotency migrate up") != 1 {
			t.Errorf("CheckSchema returned %v, want an ErrSchema that names the command once", err)
		}

		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, migrations.Up(t.Context(), pool))
		fixture.RequireReplay(t, db, "before")
		fixture.RequireProcessed(t, db, "after")
		if !hasExpiry("after") {
			t.Error("a key claimed after the migration has no expiry time")
		}
	}, testdb.LegacySchemas)
}

// The failed first claim must not cost the surrounding transaction anything, even past its limit of savepoints.
func TestNestedCallsWorkBeforeAMigration(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		revertToFirstMigration(t, db)
		const rounds = 70
		write := func(tx *gorm.DB) error { return fixture.InsertOrder(tx, "nested") }
		writeBatch := func(tx *gorm.DB, _ []idempotency.Event) error { return write(tx) }

		_, err := idempotency.Do(db, "s", "outer", nil, func(tx *gorm.DB) error {
			for round := range rounds {
				id := fmt.Sprint(round)
				writeErr := write(db)
				_, doErr := idempotency.Do(tx, "single", id, nil, write)
				_, batchErr := idempotency.DoBatch(tx, "batch", []idempotency.Event{{ID: id}}, writeBatch)
				if err := errors.Join(writeErr, doErr, batchErr); err != nil {
					return err
				}
			}
			return nil
		})
		fixture.RequireNoError(t, err)
		fixture.AssertOrderCount(t, db, "nested", 3*rounds)
		fixture.AssertKeyCount(t, db, "single", rounds)
		fixture.AssertKeyCount(t, db, "batch", rounds)
	}, testdb.LegacySchemas)
}
