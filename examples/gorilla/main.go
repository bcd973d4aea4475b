// Command gorilla is a shop on gorilla/mux that processes each order once, even if a customer or a marketplace retries
// it. It imports only the library's public packages, GORM, the router and the example shop.
package main

import (
	"log"
	"net/http"

	"github.com/gorilla/mux"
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
	r := mux.NewRouter()
	r.Use(shop.Authenticate)
	r.Handle("/orders", webhook.IdempotencyKey(gormDB, shop.Customer)(placeOrder)).Methods(http.MethodPost)
	once := webhook.EventID(gormDB, webhook.StandardWebhooks("marketplace", shop.Secret))
	r.Handle("/webhooks/marketplace", once(placeOrder)).Methods(http.MethodPost)
	return r
}
