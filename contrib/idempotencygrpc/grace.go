package idempotencygrpc

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// gracePeriod is how long a handler may continue after its client has given up. Such a client will retry, and a rollback
// would make that retry repeat the handler's external side effects.
const gracePeriod = 30 * time.Second

// errClientLeft rolls back a delivery whose grace period has expired.
var errClientLeft error = clientLeftError{}

type clientLeftError struct{}

func (e clientLeftError) Error() string { return "idempotencygrpc: " + e.Reason() }

// Reason returns the text shown in the list of failed events.
func (clientLeftError) Reason() string {
	return "the handler was still running " + gracePeriod.String() + " after its client had left, so it was rolled back: " +
		"move slow work to a background job"
}

// workContext is the context of a delivery. It has the values of the call's context, and ends with it, except that a
// handler that has started gets a grace period if the client is the cause.
//
// It is not built on context.WithCancel, because a duplicate whose deadline expires while it waits must see
// context.DeadlineExceeded: it is then reported as in flight, and not as a failed event.
type workContext struct {
	context.Context // It supplies only the values.

	call   context.Context
	client context.Context // It is nil if the client's context is unknown.
	period time.Duration

	// signal ends when the work must.
	signal context.Context
	cancel context.CancelCauseFunc

	// finished is closed when the delivery has ended.
	finished chan struct{}

	mu      sync.Mutex
	started bool
}

// newWorkContext returns the context for a call's delivery. The caller must call finish.
func newWorkContext(call context.Context, period time.Duration) *workContext {
	w := &workContext{
		Context:  context.WithoutCancel(call),
		call:     call,
		client:   clientContext(call),
		period:   period,
		finished: make(chan struct{}),
	}
	cancellable, cancel := context.WithCancelCause(context.Background())
	limited, stopTimer := w.withDeadline(cancellable)
	w.signal = limited
	w.cancel = func(cause error) {
		cancel(cause)
		stopTimer()
	}
	if err := call.Err(); err != nil {
		w.cancel(err)
	}
	context.AfterFunc(call, w.callEnded)
	return w
}

// finish gives up the grace period. Goroutines that the handler has left behind keep their context until the call ends.
func (w *workContext) finish() { close(w.finished) }

// clientContext returns the context that gRPC created for a call, before any interceptor added to it. Its deadline is the
// client's grpc-timeout, which is not in the metadata. The result is nil if other code has replaced gRPC's stream.
func clientContext(call context.Context) context.Context {
	switch stream := grpc.ServerTransportStreamFromContext(call).(type) {
	case *recorder:
		return context.Background() // The enclosing handler's context already includes a grace period.
	case interface{ Context() context.Context }:
		return stream.Context()
	}
	return nil
}

// withDeadline applies the server's deadline as it is, or the client's with the grace period.
func (w *workContext) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, limited := w.call.Deadline()
	switch {
	case !limited:
		return ctx, func() {}
	case w.hasClientDeadline():
		return context.WithDeadlineCause(ctx, deadline.Add(w.period), errClientLeft)
	}
	return context.WithDeadline(ctx, deadline)
}

// hasClientDeadline reports whether the call has a deadline, and no interceptor has changed it.
func (w *workContext) hasClientDeadline() bool {
	if w.client == nil {
		return false
	}
	deadline, _ := w.call.Deadline()
	clientDeadline, limited := w.client.Deadline()
	return limited && deadline.Equal(clientDeadline)
}

// start is called before the handler. It returns an error if the call has already ended.
func (w *workContext) start() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.call.Err(); err != nil {
		w.cancel(err)
		return err
	}
	w.started = true
	return nil
}

func (w *workContext) hasStarted() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.started
}

// callEnded ends the work, immediately or after the grace period.
func (w *workContext) callEnded() {
	if !w.hasStarted() || !w.clientLeft() {
		w.cancel(w.call.Err())
		return
	}
	select {
	case <-time.After(w.period):
		w.cancel(errClientLeft)
	case <-w.finished:
		w.cancel(w.call.Err())
	case <-w.signal.Done():
	}
}

// clientLeft reports whether the client is why the call's context has ended. A context ends before those derived from it.
func (w *workContext) clientLeft() bool {
	if errors.Is(w.call.Err(), context.DeadlineExceeded) {
		return w.hasClientDeadline()
	}
	return w.client == nil || w.client.Err() != nil
}

// graceExpired reports whether the work ended because the grace period did.
func (w *workContext) graceExpired() bool { return errors.Is(context.Cause(w.signal), errClientLeft) }

// endedByUnknownDeadline reports whether a handler was stopped by a deadline that may have been the client's.
func (w *workContext) endedByUnknownDeadline() bool {
	return w.client == nil && w.hasStarted() && errors.Is(w.Err(), context.DeadlineExceeded)
}

// Deadline implements context.Context.
func (w *workContext) Deadline() (time.Time, bool) { return w.signal.Deadline() }

// Done implements context.Context.
func (w *workContext) Done() <-chan struct{} { return w.signal.Done() }

// Err implements context.Context.
func (w *workContext) Err() error {
	err := w.signal.Err()
	if err != nil && errors.Is(context.Cause(w.signal), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return err
}

// String keeps package fmt from reading fields that other goroutines change.
func (*workContext) String() string { return "idempotencygrpc delivery context" }

// AfterFunc saves package context a goroutine for each derived context.
func (w *workContext) AfterFunc(fn func()) (stop func() bool) { return context.AfterFunc(w.signal, fn) }

var _ txscope.OutlastingContext = (*workContext)(nil)

// CallerErr implements txscope.OutlastingContext.
func (w *workContext) CallerErr() error { return w.call.Err() }
