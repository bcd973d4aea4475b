package operations

import (
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// keyOwner is a model of the application that refers to a key.
type keyOwner struct {
	ID    uint
	Event string                      `gorm:"size:64"`
	Key   *idempotency.IdempotencyKey `gorm:"foreignKey:EventID;references:Event;constraint:-"`
}

// eachLocation runs test with a stored key, for each way in which the MySQL driver can return a time.
func eachLocation(t *testing.T, test func(t *testing.T, db *gorm.DB, stored idempotency.IdempotencyKey)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, parameters := range map[string]string{
			"UTC":          "",
			"east":         "&loc=Asia%2FTokyo",
			"west":         "&loc=America%2FLima&interpolateParams=true",
			"no parseTime": "&loc=Asia%2FTokyo&parseTime=false",
		} {
			t.Run(name, func(t *testing.T) {
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).DSN(t) + parameters})
				fixture.RequireNoError(t, fixture.ViaDo(db, "e", fixture.WriteOrder))
				test(t, db, lookUpKey(t, db, "e"))
			})
		}
	}, testdb.MySQL)
}

func lookUpKey(t *testing.T, db *gorm.DB, id string) idempotency.IdempotencyKey {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, "s", id)
	fixture.RequireNoError(t, err)
	return *key
}

func assertSameTimes(t *testing.T, what string, got, want idempotency.IdempotencyKey) {
	t.Helper()
	if !got.ClaimedAt.Equal(want.ClaimedAt) || !got.CompletedAt.Equal(*want.CompletedAt) || !got.ExpiresAt.Equal(*want.ExpiresAt) {
		t.Errorf("%s: got %v, %v and %v, want %v, %v and %v", what,
			got.ClaimedAt, got.CompletedAt, got.ExpiresAt, want.ClaimedAt, want.CompletedAt, want.ExpiresAt)
	}
}

func TestModelReadsTrueTimesInAnyLocation(t *testing.T) {
	t.Parallel()
	eachLocation(t, func(t *testing.T, db *gorm.DB, stored idempotency.IdempotencyKey) {
		var found []idempotency.IdempotencyKey
		fixture.RequireNoError(t, db.Find(&found).Error)
		assertSameTimes(t, "Find", found[0], stored)

		var first, scanned idempotency.IdempotencyKey
		fixture.RequireNoError(t, db.Where("expires_at = ?", stored.ExpiresAt.UTC().Format("2006-01-02 15:04:05.000000")).First(&first).Error)
		assertSameTimes(t, "First", first, stored)
		fixture.RequireNoError(t, db.Raw("SELECT * FROM idempotency_keys").Scan(&scanned).Error)
		assertSameTimes(t, "Scan", scanned, stored)

		fixture.MustExec(t, db, "CREATE TABLE key_owners (id INT PRIMARY KEY, event VARCHAR(64))")
		fixture.MustExec(t, db, "INSERT INTO key_owners VALUES (1, 'e'), (2, 'without a key')")
		for name, query := range map[string]*gorm.DB{"Preload": db.Preload("Key"), "Joins": db.Joins("Key")} {
			var owners []keyOwner
			fixture.RequireNoError(t, query.Order("id").Find(&owners).Error)
			assertSameTimes(t, name, *owners[0].Key, stored)
			if owners[1].Key != nil {
				t.Errorf("%s: got the key %+v, want none", name, owners[1].Key)
			}
		}
	})
}

func TestModelSendsTrueTimesInAnyLocation(t *testing.T) {
	t.Parallel()
	eachLocation(t, func(t *testing.T, db *gorm.DB, stored idempotency.IdempotencyKey) {
		var copied idempotency.IdempotencyKey
		fixture.RequireNoError(t, db.Where(&idempotency.IdempotencyKey{ClaimedAt: stored.ClaimedAt, ExpiresAt: stored.ExpiresAt}).First(&copied).Error)
		copied.EventID = "copy"
		fixture.RequireNoError(t, db.Create(&copied).Error)
		assertSameTimes(t, "Create", lookUpKey(t, db, "copy"), stored)

		later := stored.ExpiresAt.Add(time.Hour).In(time.FixedZone("east", 3600))
		stored.ExpiresAt = &later
		fixture.RequireNoError(t, db.Model(&copied).Updates(idempotency.IdempotencyKey{ExpiresAt: &later}).Error)
		assertSameTimes(t, "Updates", lookUpKey(t, db, "copy"), stored)
		assertSameTimes(t, "the updated model", copied, stored)

		copied.ExpiresAt = nil
		fixture.RequireNoError(t, db.Save(&copied).Error)
		var saved idempotency.IdempotencyKey
		fixture.RequireNoError(t, db.First(&saved, "event_id = 'copy'").Error)
		if saved.ExpiresAt != nil || !saved.ClaimedAt.Equal(stored.ClaimedAt) {
			t.Errorf("Save: got %v and the expiry %v, want %v and none", saved.ClaimedAt, saved.ExpiresAt, stored.ClaimedAt)
		}
	})
}
