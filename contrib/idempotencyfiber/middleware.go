// Package idempotencyfiber provides Fiber 3 middleware that processes each request once. The idempotency key, the
// handler's GORM writes and its response commit in one transaction. Duplicates skip the handler and receive the stored
// response.
//
//	app.Post("/orders", idempotencyfiber.IdempotencyKey(gormDB, customerID), createOrder)
//	app.Post("/webhooks/stripe", idempotencyfiber.EventID(gormDB, webhook.Stripe(secret)), receiveEvent)
//
// Install the middleware after authentication and before the handler: Fiber never calls middleware that comes after
// the handler. The handler writes through gormDB.WithContext(c.Context()). Its response is buffered, and sent after the
// commit. It must not call c.End, which sends the response immediately.
//
// If the handler returns an error, its writes roll back. The error reaches outer middleware and Fiber's error handler
// unchanged, except for an ErrSkip or Permanent that [idempotency.Do] would overrule. Unless the handler has set a status of
// 400 or above, its response is discarded and the status is 500 until the error handler sets one.
//
// Behind IdempotencyKey, a *fiber.Error with a 4xx that would discard a write becomes 500: see docs/http-middleware.md#denials-after-a-write.
//
// The package imports only Fiber, GORM, the standard library, and the packages idempotency, webhook and verdict.
package idempotencyfiber

import (
	"net/http"

	"github.com/gofiber/fiber/v3"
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
func IdempotencyKey(db *gorm.DB, caller func(fiber.Ctx) string, opts ...webhook.Option) fiber.Handler {
	if caller == nil {
		panic("idempotencyfiber: IdempotencyKey: caller is nil: pass a function that returns the ID of the authenticated caller")
	}
	if _, err := idempotency.ConfigOf(db); err != nil {
		panic(err)
	}
	return func(c fiber.Ctx) error {
		protect := webhook.IdempotencyKey(db, func(*http.Request) string { return caller(c) }, opts...)
		return serve(c, protect)
	}
}

// EventID returns middleware that verifies a provider's webhooks, and deduplicates them by their event ID.
// [webhook.EventID] describes which responses commit, and the options.
//
// To verify the signature of a multipart form, set Fiber's DisablePreParseMultipartForm. Otherwise Fiber discards the
// bytes that were signed. Changing that setting changes the digest of such forms, so retries of earlier ones can get 422.
//
// EventID panics if db does not have the plugin or sender is invalid.
func EventID(db *gorm.DB, sender webhook.Sender, opts ...idempotency.Option) fiber.Handler {
	protect := webhook.EventID(db, sender, opts...)
	return func(c fiber.Ctx) error { return serve(c, protect) }
}
