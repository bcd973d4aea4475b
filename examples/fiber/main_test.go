package main

import (
	"testing"

	"github.com/gofiber/fiber/v3/middleware/adaptor"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
)

func TestDuplicateOrdersAreProcessedOnce(t *testing.T) {
	t.Parallel()
	routersuite.Stress(t, routersuite.Shop{
		Secret: shop.Secret,
		Models: []any{&shop.Order{}, &shop.Movement{}, &shop.Invoice{}},
		Start:  func(t *testing.T, gormDB *gorm.DB) string { return routersuite.Serve(t, adaptor.FiberApp(api(gormDB))) },
	})
}
