package idempotency

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// WithBefore has fn do what must not sit in a transaction, such as a request to a bank, before the handler runs. The
// handler then records the result, which fn leaves in a variable.
//
// fn is not made to happen once. It runs again if the process dies before the commit, and at the next delivery if the
// handler fails. So the other side has to know the key, and do the same work for it only once. key is the same at each
// delivery of the event, and for each event another one: a UUID, of 36 characters. A service that forgets keys, as many
// do after a day, may be asked again later than that: look there first whether the work is done.
//
// fn does not run if the event has taken effect already. Other deliveries in this process wait meanwhile, and do not
// run it; in another process one may run it at the same time. The wait for other deliveries begins anew after fn.
//
// Once fn has succeeded, the handler runs and commits even if the caller's context has ended. It gets 10 more seconds
// for that, and must use its own context, tx.Statement.Context.
//
// The key depends only on the source and the event id. Tenants that share an account at the other service need distinct
// sources. A changed payload is detected only after the first commit, so compare the service's result with the request.
//
// An error of fn is returned, and the next delivery runs fn again. So what is decided for good, such as a card that is
// declined, is no error: return nil, and let the handler record it. Nothing but its context ends an fn that hangs: give
// that a deadline.
//
// A write by GORM inside fn, and a call of [Do], is refused with a [RefusedError], since it would happen again with fn.
// A call that is joined, and [DoBatch], fail with [ErrUnsupported]: there the transaction has begun, or there is more
// than one event.
func WithBefore(fn func(ctx context.Context, key string) error) Option {
	return Option{set: func(o *options) { o.before = fn }}
}

// beforeGrace is how long a delivery outlasts its caller's context to record the result of WithBefore.
const beforeGrace = 10 * time.Second

// before runs the function of WithBefore, and returns the context in which its result is recorded.
func (c *eventCall) before(ctx context.Context) (context.Context, error) {
	err := c.scope.RunBefore(ctx, func(ctx context.Context) error { return c.options.before(ctx, externalKey(c.delivery.Key)) })
	if err != nil {
		return nil, c.attributeToService(err)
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

// attributeToService keeps a lost connection to another service from being retried as one to the database would be.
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

// externalKey is a key for other services, which take fewer characters than an event's id may have.
func externalKey(key store.Key) string {
	sum := sha256.Sum256([]byte(key.Source + "\x00" + key.EventID)) // neither has a NUL
	sum[6] = sum[6]&0x0f | 0x80                                     // Version 8 is a UUID with a custom layout.
	sum[8] = sum[8]&0x3f | 0x80                                     // This is the RFC 9562 variant.
	return fmt.Sprintf("%x-%x-%x-%x-%x", sum[:4], sum[4:6], sum[6:8], sum[8:10], sum[10:16])
}
