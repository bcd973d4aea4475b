// Command fiber is a shop on Fiber that processes each order once, even if a customer or a marketplace retries it. It
// imports only the library's public packages, GORM, the router and the example shop.
package main

import (
	"log"
	"net/http"

	"github.com/gofiber/fiber/v3"
	recoverer "github.com/gofiber/fiber/v3/middleware/recover"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyfiber"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(api(gormDB).Listen("localhost:8080"))
}

func api(gormDB *gorm.DB) *fiber.App {
	placeOrder := placeOrder(shop.NewService(gormDB))
	app := fiber.New()
	app.Use(recoverer.New(), authenticate)
	app.Post("/orders", idempotencyfiber.IdempotencyKey(gormDB, customer), placeOrder)
	app.Post("/webhooks/marketplace", idempotencyfiber.EventID(gormDB, webhook.StandardWebhooks("marketplace", shop.Secret)), placeOrder)
	return app
}

func placeOrder(service shop.Service) fiber.Handler {
	return func(c fiber.Ctx) error {
		order := shop.Order{Customer: customer(c)}
		if err := c.Bind().JSON(&order); err != nil {
			return fiber.NewError(http.StatusBadRequest, err.Error())
		}
		if err := service.Place(c.Context(), &order); err != nil {
			return err
		}
		return c.Status(http.StatusCreated).JSON(order)
	}
}

// authenticate is a placeholder for the application's authentication.
func authenticate(c fiber.Ctx) error {
	c.Locals("customer", c.Get("X-Customer"))
	return c.Next()
}

// customer returns the customer that authenticate identified.
func customer(c fiber.Ctx) string { return fiber.Locals[string](c, "customer") }
