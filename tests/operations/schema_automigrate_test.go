package operations

import (
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// AutoMigrate needs no plugin on PostgreSQL. Elsewhere it fails, and succeeds after Use.
func TestAutoMigrateBeforeUse(t *testing.T) {
	t.Parallel()
	for name, setup := range map[string]string{"no table": "DROP TABLE idempotency_keys", "existing table": "SELECT 1"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				database := testdb.Of(t)
				db, err := gorm.Open(database.Dialector(database.DSN(t)), &gorm.Config{Logger: logger.Discard})
				fixture.RequireNoError(t, err)
				pool, err := db.DB()
				fixture.RequireNoError(t, err)
				defer pool.Close()
				fixture.MustExec(t, db, setup)

				err = db.AutoMigrate(&idempotency.IdempotencyKey{})
				if wantError := !database.Has(testdb.PostgreSQL); (err != nil) != wantError {
					t.Errorf("got %v, want an error: %t", err, wantError)
				}

				fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
				fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))
			})
		})
	}
}

func TestAutoMigrateBeforeUseLosesNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireProcessed(t, db, "e")
		want := describeKeysTable(t, db, "idempotency_keys")

		plain, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
		fixture.RequireNoError(t, err)
		pool, err := plain.DB()
		fixture.RequireNoError(t, err)
		defer pool.Close()
		t.Log(plain.AutoMigrate(&idempotency.IdempotencyKey{}))

		fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		if got := describeKeysTable(t, db, "idempotency_keys"); got != want {
			t.Errorf("got the table\n%s\nwant\n%s", got, want)
		}
		_, err = idempotency.Replay(db, "s", "e", nil)
		fixture.RequireNoError(t, err)
	})
}

// The model is also parsed before Use, which leaves it in GORM's cache with the application's naming strategy.
func TestModelIgnoresTheNamingStrategy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, isParsedBeforeUse := range []bool{false, true} {
			naming := schema.NamingStrategy{NoLowerCase: true, IdentifierMaxLength: 24}
			db := fixture.OpenWithConfig(t, testdb.Of(t).DSN(t), &gorm.Config{Logger: logger.Discard, NamingStrategy: naming})
			if isParsedBeforeUse {
				db.Migrator().HasTable(&idempotency.IdempotencyKey{})
			}
			fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
			want := describeKeysTable(t, db, "idempotency_keys")
			fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
			if got := describeKeysTable(t, db, "idempotency_keys"); got != want {
				t.Errorf("parsed before Use %t: got the table\n%s\nwant\n%s", isParsedBeforeUse, got, want)
			}

			fixture.RequireNoError(t, fixture.ViaDo(db, "e", fixture.NoopHandler))
			var key idempotency.IdempotencyKey
			fixture.RequireNoError(t, db.Take(&key).Error)
			if key.EventID != "e" || key.ClaimedAt.IsZero() {
				t.Errorf("parsed before Use %t: got %+v, want the key of event e", isParsedBeforeUse, key)
			}
		}
	})
}

func TestEmbeddedModelKeepsTheNamingStrategy(t *testing.T) {
	t.Parallel()
	type ArchivedKey struct{ idempotency.IdempotencyKey }
	testdb.Each(t, func(t *testing.T) {
		naming := schema.NamingStrategy{NameReplacer: strings.NewReplacer("ID", "Name")}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{NamingStrategy: naming}})
		fixture.MustExec(t, db, "CREATE TABLE archived_keys (event_name text)")
		fixture.MustExec(t, db, "INSERT INTO archived_keys VALUES ('e')")
		var archived ArchivedKey
		fixture.RequireNoError(t, db.Take(&archived).Error)
		if archived.EventID != "e" {
			t.Errorf("got the event ID %q, want e", archived.EventID)
		}
	})
}

// The migrations reject such a name, so GORM must still shorten the names of the indexes.
func TestAutoMigrateAcceptsALongTableName(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Table: strings.Repeat("k", 56)}})
		for range 2 {
			fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		}
		fixture.RequireProcessed(t, db, "e")
	})
}

func TestCopiedKeyIsReplayed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		original := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, original, "e")
		var keys []idempotency.IdempotencyKey
		fixture.RequireNoError(t, original.Find(&keys).Error)

		copied := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, copied.Create(&keys).Error)
		fixture.RequireReplay(t, copied, "e")
	})
}

// The keys of 0.1.0 have data in the column response_body, and the recipe for erasure clears it.
func TestModelKeepsTheColumnResponseBody(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{QueryFields: true}})
		fixture.MustExec(t, db, "DROP TABLE idempotency_keys")
		fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		fixture.MustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, response_body) VALUES ('s', 'old', '', '{"n": 1}')`)

		var row idempotency.IdempotencyKey
		fixture.RequireNoError(t, db.Take(&row).Error)
		if got, want := string(row.ResponseCopy), `{"n": 1}`; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}, testdb.LegacySchemas)
}
