// Command chi is a shop on chi that processes each order once, even if a customer or a marketplace retries it. It
// imports only the library's public packages, GORM, the router and the example shop.
package main

import (
	"log"
	"net/http"

	"github.com/go-chi/chi/v5"
	"github.com/go-chi/chi/v5/middleware"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.ListenAndServe("localhost:8080", api(gormDB))) //nolint:gosec // an example without timeouts
}

func api(gormDB *gorm.DB) http.Handler {
	placeOrder := shop.PlaceOrder(shop.NewService(gormDB))
	r := chi.NewRouter()
	r.Use(middleware.Recoverer, shop.Authenticate)
	r.With(webhook.IdempotencyKey(gormDB, shop.Customer)).Post("/orders", placeOrder)
	r.With(webhook.EventID(gormDB, webhook.StandardWebhooks("marketplace", shop.Secret))).Post("/webhooks/marketplace", placeOrder)
	return r
}
