// Package idempotencygin provides gin middleware that processes each request once. Duplicates skip the handler and receive
// the stored response.
//
//	r.POST("/orders", idempotencygin.IdempotencyKey(gormDB, customerID), createOrder)
//	r.POST("/webhooks/stripe", idempotencygin.EventID(gormDB, webhook.Stripe(secret)), receiveEvent)
//
// Install the middleware after authentication, logging and recovery, and before the handler. The handler writes through
// gormDB.WithContext(c.Request.Context()).
//
// If the handler calls c.Error, or aborts without a status, its writes roll back. A response that it has already written is
// sent only if its status is 400 or above. Otherwise outer middleware can respond, and the status defaults to the handler's
// error status, or 500. Read the [rules for every router], and the [README].
//
// The package imports only gin, GORM, the standard library, and the packages idempotency, webhook and verdict.
//
// [rules for every router]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/README.md#gin-echo-and-fiber
// [README]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencygin/README.md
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

// IdempotencyKey is [webhook.IdempotencyKey] for gin: it processes an API request once per Idempotency-Key header. caller
// returns a stable ID of the authenticated caller, such as a customer ID.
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

// EventID is [webhook.EventID] for gin: it verifies a provider's webhooks, and processes each event once.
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
