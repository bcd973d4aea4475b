package operations

import (
	"fmt"
	"maps"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestKeyModelInQueriesThatListColumns(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "e")
		for name, query := range map[string]*gorm.DB{
			"Joins":       db.Joins("JOIN orders ON orders.event = event_id"),
			"Omit":        db.Omit("payload_digest"),
			"QueryFields": db.Session(&gorm.Session{QueryFields: true}),
		} {
			var keys []idempotency.IdempotencyKey
			if err := query.Find(&keys).Error; err != nil || len(keys) != 1 || keys[0].ResponseRaw == nil {
				t.Errorf("%s: got %+v, %v; want one key with its response", name, keys, err)
			}
		}
	})
}

// openWithCopiedConfig opens and closes a handle that shares the plugins and the cached models of db.
func openWithCopiedConfig(db *gorm.DB, dialector gorm.Dialector) error {
	config := *db.Config
	config.ClauseBuilders = maps.Clone(config.ClauseBuilders) // GORM's own dialectors write to this map.
	config.DisableAutomaticPing = true
	other, err := gorm.Open(dialector, &config)
	if err != nil {
		return err
	}
	pool, err := other.DB()
	if err != nil {
		return err
	}
	return pool.Close()
}

func TestHandlesWithACopiedConfigOpenWhileTheModelIsInUse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, naming := range []schema.NamingStrategy{{}, {NoLowerCase: true}} {
			dsn := testdb.Of(t).DSN(t)
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{NamingStrategy: naming}})
			fixture.RequireNoError(t, fixture.ViaDo(db, "e", fixture.RespondJSON("done")))
			fixture.RequireNoError(t, fixture.RunConcurrently(4, func(int) error {
				for range 10 {
					if err := openWithCopiedConfig(db, testdb.Of(t).Dialector(dsn)); err != nil {
						return err
					}
					var key idempotency.IdempotencyKey
					if err := db.Take(&key).Error; err != nil {
						return err
					}
					if key.PayloadDigest == nil || key.ResponseRaw == nil || key.ClaimedAt.IsZero() {
						return fmt.Errorf("got %+v, want a whole key", key)
					}
				}
				return nil
			}))
		}
	})
}

func TestPostgreSQLHandleWithACopiedConfigLeavesTheModelAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "e")
		fixture.RequireNoError(t, openWithCopiedConfig(db, fixture.OpenOffline(t).Dialector))
		fixture.RequireNoError(t, db.Omit("ResponseRaw").Take(&idempotency.IdempotencyKey{}).Error)
	})
}

func TestCopiedConfigWithAnotherTableGetsItsOwnIndexes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		config := *fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).Config
		config.Plugins = nil
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: config, Config: idempotency.Config{Table: "other_keys"}})
		fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		if !db.Migrator().HasIndex("other_keys", "idx_other_keys_expires_at") {
			t.Error("the index idx_other_keys_expires_at is missing")
		}
	})
}
