// Command echo is a shop on Echo that processes each order once, even if a customer or a marketplace retries it. It
// imports only the library's public packages, GORM, the router and the example shop.
package main

import (
	"log"
	"net/http"

	"github.com/labstack/echo/v5"
	"github.com/labstack/echo/v5/middleware"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(api(gormDB).Start("localhost:8080"))
}

func api(gormDB *gorm.DB) *echo.Echo {
	placeOrder := placeOrder(shop.NewService(gormDB))
	e := echo.New()
	e.Use(middleware.Recover(), authenticate)
	e.POST("/orders", placeOrder, idempotencyecho.IdempotencyKey(gormDB, customer))
	e.POST("/webhooks/marketplace", placeOrder, idempotencyecho.EventID(gormDB, webhook.StandardWebhooks("marketplace", shop.Secret)))
	return e
}

func placeOrder(service shop.Service) echo.HandlerFunc {
	return func(c *echo.Context) error {
		var order shop.Order
		if err := c.Bind(&order); err != nil {
			return err
		}
		order.Customer = customer(c)
		if err := service.Place(c.Request().Context(), &order); err != nil {
			return err
		}
		return c.JSON(http.StatusCreated, order)
	}
}

// authenticate is a placeholder for the application's authentication.
func authenticate(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c *echo.Context) error {
		c.Set("customer", c.Request().Header.Get("X-Customer"))
		return next(c)
	}
}

// customer returns the customer that authenticate identified.
func customer(c *echo.Context) string {
	name, _ := c.Get("customer").(string)
	return name
}
