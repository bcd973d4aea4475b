// Package idempotencyecho provides Echo 5 middleware that processes each request once. The idempotency key, the
// handler's GORM writes and its response commit in one transaction. Duplicates skip the handler and receive the stored
// response.
//
//	e.POST("/orders", createOrder, idempotencyecho.IdempotencyKey(gormDB, customerID))
//	e.POST("/webhooks/stripe", receiveEvent, idempotencyecho.EventID(gormDB, webhook.Stripe(secret)))
//
// Install the middleware after authentication. The handler writes through gormDB.WithContext(c.Request().Context()). Its
// response is buffered, and sent after the commit.
//
// If the handler returns an error, its writes roll back. The error reaches outer middleware and Echo's error handler
// unchanged, except for an ErrSkip or Permanent that [idempotency.Do] would overrule. A response that the handler has already
// written is sent if its status is 400 or above, and discarded otherwise.
//
// Behind IdempotencyKey, a 4xx that would discard a write becomes 500: see docs/http-middleware.md#denials-after-a-write.
//
// The package imports only Echo, GORM, the standard library, and the packages idempotency, webhook and verdict.
package idempotencyecho

import (
	"net/http"

	"github.com/labstack/echo/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// IdempotencyKey returns middleware that deduplicates POST, PUT, PATCH and DELETE requests by their Idempotency-Key
// header. [webhook.IdempotencyKey] describes which responses commit, and the options.
//
// caller returns a stable identifier of the authenticated caller, such as a customer ID. Keys are scoped to the caller,
// method and path. A request whose caller is "" is rejected with 401.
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

// EventID returns middleware that verifies a provider's webhooks, and deduplicates them by their event ID.
// [webhook.EventID] describes which responses commit, and the options.
//
// EventID panics if db does not have the plugin or sender is invalid.
func EventID(db *gorm.DB, sender webhook.Sender, opts ...idempotency.Option) echo.MiddlewareFunc {
	protect := webhook.EventID(db, sender, opts...)
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) error { return serve(c, protect, next) }
	}
}
