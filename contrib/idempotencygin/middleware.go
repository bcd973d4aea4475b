// Package idempotencygin provides gin middleware that processes each request once. The idempotency key, the handler's
// GORM writes and its response commit in one transaction. Duplicates skip the handler and receive the stored response.
//
//	r.POST("/orders", idempotencygin.IdempotencyKey(gormDB, customerID), createOrder)
//	r.POST("/webhooks/stripe", idempotencygin.EventID(gormDB, webhook.Stripe(secret)), receiveEvent)
//
// Install the middleware after authentication and before the handler. The handler writes through
// gormDB.WithContext(c.Request.Context()). Its response is buffered, and sent after the commit.
//
// A handler that calls c.Error, or aborts without a status, is rolled back. A response that it has written is sent if
// its status is 400 or above, and discarded otherwise. Outer middleware can then respond to the error. If none does,
// the client receives the error status that the handler set, or 500. In c.Errors, an ErrSkip or Permanent is replaced if
// [idempotency.Do] would overrule it.
//
// Behind IdempotencyKey, a 4xx that would discard a write becomes 500: see docs/http-middleware.md#denials-after-a-write.
//
// The package imports only gin, GORM, the standard library, and the packages idempotency, webhook and verdict.
package idempotencygin

import (
	"context"
	"net/http"
	"reflect"
	"sync"

	"github.com/gin-gonic/gin"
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
func IdempotencyKey(db *gorm.DB, caller func(*gin.Context) string, opts ...webhook.Option) gin.HandlerFunc {
	if caller == nil {
		panic("idempotencygin: IdempotencyKey: caller is nil: pass a function that returns the ID of the authenticated caller")
	}
	return newHandler(db, func(c *gin.Context) middleware {
		return webhook.IdempotencyKey(db, func(*http.Request) string { return caller(c) }, opts...)
	})
}

// EventID returns middleware that verifies a provider's webhooks, and deduplicates them by their event ID.
// [webhook.EventID] describes which responses commit, and the options.
//
// EventID panics if db does not have the plugin or sender is invalid.
func EventID(db *gorm.DB, sender webhook.Sender, opts ...idempotency.Option) gin.HandlerFunc {
	protect := webhook.EventID(db, sender, opts...)
	return newHandler(db, func(*gin.Context) middleware { return protect })
}

const wrongOrder = "idempotencygin: the route's handler is unprotected: the middleware must come before it"

type middleware = func(http.Handler) http.Handler

// adapter runs net/http middleware in gin's chain of handlers.
type adapter struct {
	db            *gorm.DB
	middlewareFor func(*gin.Context) middleware

	// contextOnly is Config.ContextOnly.
	contextOnly bool

	fallbackChecked sync.Once
}

func newHandler(db *gorm.DB, middlewareFor func(*gin.Context) middleware) gin.HandlerFunc {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		panic(err)
	}
	a := &adapter{db: db, middlewareFor: middlewareFor, contextOnly: config.ContextOnly}
	return a.handle
}

func (a *adapter) handle(c *gin.Context) {
	if a.endsRoute(c) {
		panic(wrongOrder)
	}
	if a.contextOnly {
		a.fallbackChecked.Do(func() { a.checkFallback(c) })
	}
	serve(c, a.middlewareFor(c))
}

// endsRoute reports whether the last handler of the route is this package's middleware. For a request that matches no
// route, global middleware is last.
func (a *adapter) endsRoute(c *gin.Context) bool {
	return c.FullPath() != "" && reflect.ValueOf(c.Handler()).Pointer() == reflect.ValueOf(a.handle).Pointer()
}

// checkFallback warns if c does not expose the values of its request's context. With Config.ContextOnly, nothing else
// links db.WithContext(c) to the transaction.
func (a *adapter) checkFallback(c *gin.Context) {
	if !fallsBackToRequest(c) {
		//nolint:forbidigo // The message needs no formatting.
		a.db.Logger.Warn(c.Request.Context(), "idempotencygin: with Config.ContextOnly, db.WithContext(c) writes outside "+
			"the transaction: set the engine's ContextWithFallback to true")
	}
}

type probeKey struct{}

func fallsBackToRequest(c *gin.Context) bool {
	probe := c.Copy()
	probe.Request = c.Request.WithContext(context.WithValue(c.Request.Context(), probeKey{}, true))
	return probe.Value(probeKey{}) != nil
}
