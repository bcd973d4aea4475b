// Package grace provides a context that outlasts its parent by a limited time. It imports only the standard library.
package grace

import (
	"context"
	"runtime"
	"time"
)

// Context has the values of its parent, and is cancelled a grace period after it.
type Context struct {
	context.Context

	deadline time.Time
	ended    chan struct{}
}

// New returns a Context. If parent has ended already, the period starts now.
func New(parent context.Context, period time.Duration) *Context {
	detached, cancel := context.WithCancelCause(context.WithoutCancel(parent))
	ended := make(chan struct{})
	stop := context.AfterFunc(parent, func() {
		revoked, _ := parent.Value(revokedKey{}).(chan struct{})
		select {
		case <-revoked:
		case <-time.After(period):
		case <-ended:
		}
		cancel(context.Cause(parent))
	})
	c := &Context{Context: detached, ended: ended}
	if deadline, limited := parent.Deadline(); limited {
		c.deadline = time.Now().Add(max(time.Until(deadline), 0) + period)
	}
	// Goroutines may use c after End, so it stays registered with a long-lived parent until they have dropped it.
	runtime.AddCleanup(c, func(stop func() bool) { stop() }, stop)
	return c
}

// Deadline implements context.Context.
func (c *Context) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

// End gives up the grace period: from now on, c is cancelled together with its parent. It must be called only once.
func (c *Context) End() { close(c.ended) }

// revokedKey is the context key of the channel that the function of Revocable closes.
type revokedKey struct{}

// Revocable returns a context, and a function that ends the grace period of every Context that derives from it. That
// function must be called at most once.
func Revocable(parent context.Context) (_ context.Context, revoke func()) {
	revoked := make(chan struct{})
	return context.WithValue(parent, revokedKey{}, revoked), func() { close(revoked) }
}
