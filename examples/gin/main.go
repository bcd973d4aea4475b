// Command gin is a shop on gin that processes each order once, even if a customer or a marketplace retries it. It
// imports only the library's public packages, GORM, the router and the example shop.
package main

import (
	"log"
	"net/http"

	"github.com/gin-gonic/gin"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygin"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(api(gormDB).Run("localhost:8080"))
}

func api(gormDB *gorm.DB) *gin.Engine {
	placeOrder := placeOrder(shop.NewService(gormDB))
	r := gin.New()
	r.Use(gin.Recovery(), writeErrors, authenticate)
	r.POST("/orders", idempotencygin.IdempotencyKey(gormDB, customer), placeOrder)
	r.POST("/webhooks/marketplace", idempotencygin.EventID(gormDB, webhook.StandardWebhooks("marketplace", shop.Secret)), placeOrder)
	return r
}

func placeOrder(service shop.Service) gin.HandlerFunc {
	return func(c *gin.Context) {
		order := shop.Order{Customer: customer(c)}
		if err := c.ShouldBindJSON(&order); err != nil {
			c.JSON(http.StatusBadRequest, gin.H{"error": err.Error()})
			return
		}
		if err := service.Place(c.Request.Context(), &order); err != nil {
			_ = c.Error(err)
			return
		}
		c.JSON(http.StatusCreated, order)
	}
}

func writeErrors(c *gin.Context) {
	c.Next()
	if len(c.Errors) > 0 {
		c.JSON(http.StatusInternalServerError, gin.H{"error": "please try again"})
	}
}

// authenticate is a placeholder for the application's authentication.
func authenticate(c *gin.Context) { c.Set("customer", c.GetHeader("X-Customer")) }

// customer returns the customer that authenticate identified.
func customer(c *gin.Context) string { return c.GetString("customer") }
