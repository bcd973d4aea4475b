package tests

import (
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// AutoMigrate needs no plugin on PostgreSQL. Elsewhere it changes nothing, and its error names the missing call.
func TestAutoMigrateBeforeUse(t *testing.T) {
	t.Parallel()
	for name, setup := range map[string]string{"no table": "DROP TABLE idempotency_keys", "existing table": "SELECT 1"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				database := testdb.Of(t)
				db, err := gorm.Open(database.Dialector(database.DSN(t)), &gorm.Config{Logger: logger.Discard})
				requireNoError(t, err)
				pool, err := db.DB()
				requireNoError(t, err)
				defer pool.Close()
				want := describeKeysTable(t, db, "idempotency_keys")
				mustExec(t, db, setup)

				if database.Has(testdb.PostgreSQL) {
					requireNoError(t, db.Callback().Raw().Register("test:no_alter", func(tx *gorm.DB) {
						if statement := tx.Statement.SQL.String(); strings.Contains(statement, `ALTER COLUMN "payload_digest"`) {
							t.Errorf("got %s, want GORM to ignore the comment in the column's type", statement)
						}
					}))
					requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				} else {
					want = describeKeysTable(t, db, "idempotency_keys")
					err := db.AutoMigrate(&idempotency.IdempotencyKey{})
					if err == nil || !strings.Contains(err.Error(), "call db.Use before AutoMigrate") {
						t.Errorf("got %v, want an error that names db.Use", err)
					}
				}
				if got := describeKeysTable(t, db, "idempotency_keys"); got != want {
					t.Errorf("got the table\n%s\nwant\n%s", got, want)
				}

				requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
				requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				requireNoError(t, idempotency.CheckSchema(t.Context(), db))
			})
		})
	}
}
