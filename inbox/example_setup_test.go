package inbox_test

import (
	"context"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func TestMain(m *testing.M) { testpg.MainWithExamples(m) }

// This test is skipped, or fails, on behalf of the examples that TestMain omits.
func TestExamplesHaveAServer(t *testing.T) { testpg.Require(t) }

// Order is the model that the examples' handlers write.
type Order struct {
	ID        int64
	Status    string
	ReceiptID string
}

// openInbox returns an inbox with the default Config, on a new database. done removes that database.
func openInbox() (gormDB *gorm.DB, in *inbox.Inbox, done func()) {
	tb := &testpg.ExampleTB{}
	gormDB, err := gorm.Open(pipeline.Open(gormtest.DSN(tb)), &gorm.Config{Logger: logger.Discard})
	check(err)
	pool, err := gormDB.DB()
	check(err)
	tb.Cleanup(func() { _ = pool.Close() })
	check(gormDB.Use(idempotency.New(idempotency.Config{})))
	check(migrations.Up(context.Background(), pool, migrations.WithInbox()))
	check(gormDB.AutoMigrate(&Order{}))
	in, err = inbox.New(gormDB, inbox.Config{})
	check(err)
	return gormDB, in, tb.RunCleanups
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
