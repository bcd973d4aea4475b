package main

import (
	"net/http"
	"testing"

	"github.com/gofiber/fiber/v3/middleware/adaptor"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/storm"
)

func TestDuplicateOrdersAreProcessedOnce(t *testing.T) {
	t.Parallel()
	storm.Run(t, func(db *gorm.DB) http.Handler { return adaptor.FiberApp(api(db)) })
}
