package webhook

import (
	"context"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// gracePeriod is how long a handler may continue after its client has left. A client that times out will retry, and a
// rollback would make that retry repeat the handler's external side effects.
const gracePeriod = 30 * time.Second

// withGrace processes a delivery in a single attempt. The deadline of ctx applies throughout. Its cancellation applies
// immediately until the handler starts, and after gracePeriod from then on.
func withGrace(ctx context.Context, db *gorm.DB, d delivery, handle txFunc) (*idempotency.Result, error) {
	joined := enclosingHandler(ctx) != nil // Its context already includes a grace period.
	if joined || ctx.Err() != nil {
		return d.do(db.WithContext(ctx), handle)
	}
	limited, release := withDeadlineOnly(ctx)
	defer release()
	work, cancel := context.WithCancelCause(limited)
	defer cancel(nil)
	detach := context.AfterFunc(ctx, func() {
		if !deadlinePassed(ctx) { // Otherwise work ends by itself, with the right error.
			cancel(nil)
		}
	})
	defer detach()

	return d.do(db.WithContext(&outlastingContext{Context: work, request: ctx}), func(tx *gorm.DB) error {
		if !detach() {
			return ctx.Err()
		}
		cancelAfterGrace(ctx, work, cancel)
		err := handle(tx)
		if deadlinePassed(ctx) {
			<-work.Done() // Its timer may be behind that of ctx.
		}
		return err
	})
}

// outlastingContext is the context of a delivery that continues after its request has been cancelled.
type outlastingContext struct {
	context.Context

	request context.Context
}

var _ txscope.OutlastingContext = (*outlastingContext)(nil)

func (c *outlastingContext) CallerErr() error { return c.request.Err() }

// withDeadlineOnly returns a context that has the values and the deadline of ctx, but is not cancelled with it.
func withDeadlineOnly(ctx context.Context) (context.Context, context.CancelFunc) {
	detached := context.WithoutCancel(ctx)
	if deadline, limited := ctx.Deadline(); limited {
		return context.WithDeadline(detached, deadline)
	}
	return detached, func() {}
}

func deadlinePassed(ctx context.Context) bool {
	deadline, limited := ctx.Deadline()
	return limited && !time.Now().Before(deadline)
}

// cancelAfterGrace cancels work with errClientLeft if it is still running gracePeriod after request has ended. The
// caller must eventually cancel work.
func cancelAfterGrace(request, work context.Context, cancel context.CancelCauseFunc) {
	stop := context.AfterFunc(request, func() {
		select {
		case <-time.After(gracePeriod):
			cancel(errClientLeft)
		case <-work.Done():
		}
	})
	context.AfterFunc(work, func() { stop() })
}

// errClientLeft rolls back a delivery whose grace period has expired.
var errClientLeft = rollbackError("the handler was still running " + gracePeriod.String() + " after its client had left, " +
	"so it was rolled back: move slow work to a background job")

// errEndedWithClient rolls back a delivery whose handler appears to have stopped on the original request's context.
const errEndedWithClient rollbackError = "the response ended when its client left and may be truncated, so it was rolled back: " +
	"use the context of the request that the handler receives"
