package idempotency

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// WithBefore runs fn before the handler, outside the transaction. Use it for work such as a request to a payment
// service. Have fn assign its result to a variable, and have the handler store it.
//
// fn can run more than once: on the next delivery after the process dies before the commit, or after the handler fails.
// The other service must therefore deduplicate requests using key, a 36-character UUID that is unique to the event and
// the same for all its deliveries. Many services expire keys after a day, and a retry may come later than that. With
// such a service, first check whether the work is already done.
//
// fn does not run if the event has already been processed. While it runs, duplicates in this process wait and do not
// run it, but a duplicate in another process may run it concurrently. The wait for other deliveries restarts after fn.
//
// Once fn has succeeded, the handler runs and commits even if the caller's context is done. It has 10 more seconds to
// do so, and must use its own context, tx.Statement.Context.
//
// The key depends only on the source and the event ID. Tenants that share an account at the other service need distinct
// sources. A changed payload is detected only after the first commit, so compare the service's result with the request.
//
// If fn returns an error, the call returns it, and the next delivery runs fn again. For a final outcome, such as a
// declined card, return nil and let the handler record it. Set a deadline on the context, because nothing else
// interrupts a blocked fn.
//
// Inside fn, GORM writes and calls of [Do] are rejected with a [RefusedError], because they would be repeated with fn.
// WithBefore fails with [ErrUnsupported] inside an existing transaction and in [DoBatch].
func WithBefore(fn func(ctx context.Context, key string) error) Option {
	return Option{set: func(o *options) { o.before = fn }}
}

// beforeGrace is how long a delivery outlasts its caller's context to record the result of WithBefore.
const beforeGrace = 10 * time.Second

// before runs the function of WithBefore, and returns the context in which its result is recorded.
func (c *eventCall) before(ctx context.Context) (context.Context, error) {
	err := c.scope.RunBefore(ctx, func(ctx context.Context) error { return c.options.before(ctx, externalKey(c.delivery.Key)) })
	if err != nil {
		c.beforeFailed = true
		return nil, c.attributeToService(c.reviewHandlerError(ctx, err))
	}
	if ctx.Done() == nil {
		return ctx, nil
	}
	c.graceCtx = grace.New(ctx, beforeGrace)
	return c.graceCtx, nil
}

// serviceError is an error of a WithBefore function that only looks like a transient database failure.
type serviceError struct{ error }

func (e serviceError) Unwrap() error { return e.error }

// attributeToService marks a lost connection to another service, so that it is not retried as a database failure.
func (c *eventCall) attributeToService(err error) error {
	fromDatabase := c.store.IsFromServer(err) && c.store.IsTransient(err)
	if Transient(err) && !fromDatabase {
		return serviceError{error: err}
	}
	return err
}

func (c *eventCall) endGrace() {
	if c.graceCtx != nil {
		c.graceCtx.End()
	}
}

// externalKey returns the idempotency key for other services, whose length limits an event ID may exceed.
func externalKey(key store.Key) string {
	sum := sha256.Sum256([]byte(key.Source + "\x00" + key.EventID)) // Neither part can contain a NUL.
	sum[6] = sum[6]&0x0f | 0x80                                     // Version 8 is a UUID with a custom layout.
	sum[8] = sum[8]&0x3f | 0x80                                     // This is the RFC 9562 variant.
	return fmt.Sprintf("%x-%x-%x-%x-%x", sum[:4], sum[4:6], sum[6:8], sum[8:10], sum[10:16])
}
