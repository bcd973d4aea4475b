package inbox_test

import (
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestCheckSchemaCoversTheInboxAfterNew(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plugin := idempotency.New(testdb.Configure(t, idempotency.Config{}))
		open := func() *gorm.DB {
			db := fixture.OpenWithConfig(t, testdb.Of(t).DSN(t), &gorm.Config{Logger: logger.Discard})
			requireNoError(t, db.Use(plugin))
			return db
		}
		withInbox := open()
		withoutInbox := open()
		requireNoError(t, idempotency.CheckSchema(t.Context(), withInbox))

		_, err := inbox.New(withInbox.WithContext(t.Context()), inbox.Config{})
		requireNoError(t, err)
		err = idempotency.CheckSchema(t.Context(), withInbox)
		requireError(t, err, idempotency.ErrSchema)
		requireContains(t, err.Error(), "--inbox")
		requireError(t, withInbox.Transaction(func(tx *gorm.DB) error { return idempotency.CheckSchema(t.Context(), tx) }), idempotency.ErrSchema)
		requireNoError(t, idempotency.CheckSchema(t.Context(), withoutInbox))

		(&app{t: t, db: withInbox}).migrate()
		requireNoError(t, idempotency.CheckSchema(t.Context(), withInbox))
	})
}
