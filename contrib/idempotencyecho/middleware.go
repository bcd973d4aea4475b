// Package idempotencyecho provides Echo 5 middleware that processes each request once. Duplicates skip the handler and
// receive the stored response.
//
//	e.POST("/orders", createOrder, idempotencyecho.IdempotencyKey(gormDB, customerID))
//	e.POST("/webhooks/stripe", receiveEvent, idempotencyecho.EventID(gormDB, webhook.Stripe(secret)))
//
// Install the middleware after authentication, logging and recovery. The handler writes through
// gormDB.WithContext(c.Request().Context()).
//
// If the handler returns an error, its writes roll back, and the error reaches Echo's error handler. A response that it has
// already written is sent only if its status is 400 or above. Read the [rules for every router], and the [README].
//
// The package imports only Echo, GORM, the standard library, and the packages idempotency, webhook and verdict.
//
// [rules for every router]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/README.md#gin-echo-and-fiber
// [README]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencyecho/README.md
package idempotencyecho

import (
	"net/http"

	"github.com/labstack/echo/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// IdempotencyKey is [webhook.IdempotencyKey] for Echo: it processes an API request once per Idempotency-Key header. caller
// returns a stable ID of the authenticated caller, such as a customer ID.
//
// IdempotencyKey panics if db does not have the plugin or caller is nil.
func IdempotencyKey(db *gorm.DB, caller func(*echo.Context) string, opts ...webhook.Option) echo.MiddlewareFunc {
	if caller == nil {
		panic("idempotencyecho: IdempotencyKey: caller is nil: pass a function that returns the ID of the authenticated caller")
	}
	if _, err := idempotency.ConfigOf(db); err != nil {
		panic(err)
	}
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) error {
			protect := webhook.IdempotencyKey(db, func(*http.Request) string { return caller(c) }, opts...)
			return serve(c, protect, next)
		}
	}
}

// EventID is [webhook.EventID] for Echo: it verifies a provider's webhooks, and processes each event once.
//
// EventID panics if db does not have the plugin or sender is invalid.
func EventID(db *gorm.DB, sender webhook.Sender, opts ...idempotency.Option) echo.MiddlewareFunc {
	protect := webhook.EventID(db, sender, opts...)
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) error { return serve(c, protect, next) }
	}
}
