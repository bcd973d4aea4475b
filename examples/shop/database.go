package shop

import (
	"context"
	"os"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// Secret is the key with which the marketplace signs its webhooks.
const Secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw" //nolint:gosec // it is only an example

// Open opens the database in DATABASE_URL, or starts a temporary one that stops when the program exits.
func Open(config idempotency.Config) (*gorm.DB, error) {
	dsn := os.Getenv("DATABASE_URL")
	if dsn == "" {
		server, err := pgserver.Start(context.Background(), pgserver.Options{})
		if err != nil {
			return nil, err
		}
		dsn = server.DSN("postgres")
	}
	gormDB, err := gorm.Open(pipeline.Open(dsn), &gorm.Config{})
	if err != nil {
		return nil, err
	}
	if err := gormDB.Use(idempotency.New(config)); err != nil {
		return nil, err
	}
	return gormDB, gormDB.AutoMigrate(&Order{}, &Movement{}, &Invoice{}, &idempotency.IdempotencyKey{})
}
