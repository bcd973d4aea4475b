// Package idempotencyfiber provides Fiber 3 middleware that processes each request once. Duplicates skip the handler and
// receive the stored response.
//
//	app.Post("/orders", idempotencyfiber.IdempotencyKey(gormDB, customerID), createOrder)
//	app.Post("/webhooks/stripe", idempotencyfiber.EventID(gormDB, webhook.Stripe(secret)), receiveEvent)
//
// Install the middleware after authentication, logging and recovery, and before the handler. After the handler, it silently
// protects nothing. The handler writes through gormDB.WithContext(c.Context()). It must not call c.End, which sends the
// response before the commit.
//
// If the handler returns an error, its writes roll back, and the error reaches Fiber's error handler. Unless the handler
// has set a status of 400 or above, its response is discarded, and the status defaults to 500. After a write, that
// error handler may receive only the error's text. Read the [rules for every router], and the [README].
//
// The package imports only Fiber, GORM, the standard library, and the packages idempotency, webhook and verdict.
//
// [rules for every router]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/README.md#gin-echo-and-fiber
// [README]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencyfiber/README.md
package idempotencyfiber

import (
	"net/http"

	"github.com/gofiber/fiber/v3"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// IdempotencyKey is [webhook.IdempotencyKey] for Fiber: it processes an API request once per Idempotency-Key header. caller
// returns a stable ID of the authenticated caller, such as a customer ID.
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

// EventID is [webhook.EventID] for Fiber: it verifies a provider's webhooks, and processes each event once.
//
// To verify the signature of a multipart form, set Fiber's DisablePreParseMultipartForm. Otherwise Fiber discards the bytes
// that were signed. Changing that setting changes the digest of such forms, so retries of earlier ones can get 422.
//
// EventID panics if db does not have the plugin or sender is invalid.
func EventID(db *gorm.DB, sender webhook.Sender, opts ...idempotency.Option) fiber.Handler {
	protect := webhook.EventID(db, sender, opts...)
	return func(c fiber.Ctx) error { return serve(c, protect) }
}
