package operations

import (
	"cmp"
	"errors"
	"strings"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// revertToFirstMigration leaves the schema as the first migration creates it.
func revertToFirstMigration(t *testing.T, db *gorm.DB) {
	t.Helper()
	fixture.MustExec(t, db, `ALTER TABLE idempotency_keys DROP COLUMN expires_at, DROP COLUMN response_body;
		DROP TABLE idempotency_keys_failures; DELETE FROM idempotency_goose_version WHERE version_id > 1`)
}

// A process that starts before the migrations runs no handler, and recovers without a restart.
func TestDeliveriesAreRejectedUntilTheTableIsMigrated(t *testing.T) {
	t.Parallel()
	dialectors := map[string]func(dsn string) gorm.Dialector{"plain": postgres.Open, "pipelined": pipeline.Open}
	for name, dialector := range dialectors {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, err := gorm.Open(dialector(testdb.Of(t).DSN(t)), &gorm.Config{Logger: logger.Discard})
			fixture.RequireNoError(t, err)
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			defer pool.Close()
			pool.SetMaxOpenConns(1)
			fixture.RequireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			succeed := func(*gorm.DB) error { return nil }
			fixture.RequireNoError(t, fixture.ViaDo(db, "stored", succeed))
			revertToFirstMigration(t, db)

			for _, id := range []string{"new", "größe"} {
				for entryPoint, err := range callEachEntryPoint(t, db, id) {
					if !errors.Is(err, idempotency.ErrSchema) || strings.Count(err.Error(), "idempotency migrate up") != 1 {
						t.Errorf("%s of %q returned %v, want an ErrSchema that names the command once", entryPoint, id, err)
					}
				}
			}

			_, err = idempotency.Replay(db, "s", "stored", nil) // It claims nothing, and does not read the expiry time.
			fixture.RequireNoError(t, err)

			fixture.RequireNoError(t, migrations.Up(t.Context(), pool))
			fixture.RequireReplay(t, db, "stored")
			fixture.RequireNoError(t, fixture.ViaDo(db, "new", succeed))
			fixture.AssertKeyCount(t, db, "s", 2)
		})
	}
}

// callEachEntryPoint returns the error of each. No handler may run.
func callEachEntryPoint(t *testing.T, db *gorm.DB, id string) map[string]error {
	t.Helper()
	handle := func(*gorm.DB) error {
		t.Error("a handler has run")
		return nil
	}
	do := func(db *gorm.DB) error { return fixture.ViaDo(db, id, handle) }
	doBatch := func(db *gorm.DB) error {
		results, err := idempotency.DoBatch(db, "s", []idempotency.Event{{ID: id}}, func(tx *gorm.DB, _ []idempotency.Event) error { return handle(tx) })
		return cmp.Or(err, results[0].Err)
	}
	_, lookupErr := idempotency.Lookup(t.Context(), db, "s", id)
	return map[string]error{
		"CheckSchema":    idempotency.CheckSchema(t.Context(), db),
		"Do":             do(db),
		"joined Do":      db.Transaction(do),
		"DoBatch":        doBatch(db),
		"joined DoBatch": db.Transaction(doBatch),
		"Lookup":         lookupErr,
	}
}
