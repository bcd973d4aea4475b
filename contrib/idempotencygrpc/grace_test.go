package idempotencygrpc_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// shortTimeout is less than the grace period. Tests that use it run on a fake clock.
const shortTimeout = 2 * time.Second

// onFakeClock runs test with the clock of testing/synctest. That clock stands still while a goroutine runs or waits for
// the database, so no timeout expires before the call has reached the point where it blocks.
func onFakeClock(t *testing.T, config idempotency.Config, test func(t *testing.T, s *shop)) {
	t.Helper()
	database := testdb.Of(t)
	dsn := database.DSN(t)
	synctest.Test(t, func(t *testing.T) {
		test(t, newShopOn(t, database.Dialector(dsn), config))
		time.Sleep(time.Hour) // Failures are recorded in the background, with retries that need the clock.
	})
}

// watchedCall is an outer interceptor that reports the context and the result of one call.
type watchedCall struct {
	// wrap derives the context that the next interceptor receives.
	wrap func(context.Context) (context.Context, context.CancelFunc)

	ctx      chan context.Context
	returned chan error
}

func watchCall(wrap func(context.Context) (context.Context, context.CancelFunc)) *watchedCall {
	return &watchedCall{wrap: wrap, ctx: make(chan context.Context, 1), returned: make(chan error, 1)}
}

func (w *watchedCall) intercept(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	ctx, cancel := w.wrap(ctx)
	defer cancel()
	w.ctx <- ctx
	response, err := handler(ctx, request)
	w.returned <- err
	return response, err
}

// awaitEnd returns once the call's own context has ended on the server.
func (w *watchedCall) awaitEnd() { <-(<-w.ctx).Done() }

func withTimeout(timeout time.Duration) func(context.Context) (context.Context, context.CancelFunc) {
	return func(ctx context.Context) (context.Context, context.CancelFunc) {
		return context.WithTimeout(ctx, timeout)
	}
}

// replaceStream does what an interceptor does that inspects the response metadata.
func replaceStream(ctx context.Context) (context.Context, context.CancelFunc) {
	wrapped := struct{ grpc.ServerTransportStream }{grpc.ServerTransportStreamFromContext(ctx)}
	return context.WithCancel(grpc.NewContextWithServerTransportStream(ctx, wrapped))
}

// departure is a way in which a client gives up.
type departure struct {
	// timeout is the client's own, and leave is called once the handler has started.
	timeout time.Duration
	leave   func(cancel context.CancelFunc, c client)

	outer func(context.Context) (context.Context, context.CancelFunc)
}

func cancelCall(cancel context.CancelFunc, _ client) { cancel() }
func disconnect(_ context.CancelFunc, c client)      { _ = c.conn.Close() }
func awaitTimeout(context.CancelFunc, client)        {}

var departures = map[string]departure{
	"cancels":                        {timeout: time.Hour, leave: cancelCall, outer: context.WithCancel},
	"disconnects":                    {timeout: time.Hour, leave: disconnect, outer: context.WithCancel},
	"times out":                      {timeout: shortTimeout, leave: awaitTimeout, outer: context.WithCancel},
	"times out before the server":    {timeout: shortTimeout, leave: awaitTimeout, outer: withTimeout(time.Minute)},
	"cancels before a server limit":  {timeout: time.Hour, leave: cancelCall, outer: withTimeout(time.Minute)},
	"cancels with a replaced stream": {timeout: time.Hour, leave: cancelCall, outer: replaceStream},
}

// call makes a call whose client gives up during the handler, which then continues with finish. It returns the error of
// the interceptor.
func (d departure) call(s *shop, finish grpc.UnaryHandler, opts ...idempotencygrpc.Option) error {
	ctx, cancel := context.WithTimeout(s.t.Context(), d.timeout)
	defer cancel()
	watched := watchCall(d.outer)
	var c client
	ready := make(chan struct{})
	c = s.serve(func(ctx context.Context, request any) (any, error) {
		<-ready
		d.leave(cancel, c)
		watched.awaitEnd()
		return finish(ctx, request)
	}, watched.intercept, s.interceptor(opts...))
	close(ready)
	c.call(ctx, createMethod, "c1", tea(), "k")
	return <-watched.returned
}

func TestStartedHandlerOutlastsItsClient(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, d := range departures {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				onFakeClock(t, idempotency.Config{}, func(t *testing.T, s *shop) {
					var charges atomic.Int64
					chargeAndCreate := func(ctx context.Context, request any) (any, error) {
						charges.Add(1)
						return s.create(ctx, request)
					}
					requireNoError(t, d.call(s, chargeAndCreate))

					retry := s.serve(chargeAndCreate).create("k")
					requireReplayed(t, retry)
					if retry.message.GetUsername() != "order 1" || charges.Load() != 1 {
						t.Errorf("got %v after %d charges, want order 1 after 1", retry.message, charges.Load())
					}
					s.requireRows(1, 1)
				})
			})
		}
	})
}

func TestHandlerThatOutlastsTheGracePeriodRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"cancels", "times out"} {
			var observed error
			config := idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { observed = o.Err }}
			onFakeClock(t, config, func(t *testing.T, s *shop) {
				err := departures[name].call(s, func(ctx context.Context, request any) (any, error) {
					_, _ = s.create(ctx, request)
					<-ctx.Done()
					return &pb.SimpleResponse{}, nil
				})
				requireStatus(t, err, codes.DeadlineExceeded, "the call timed out: retry with the same idempotency key")
				s.requireLogged("still running 30s after its client had left")
				if !errors.As(observed, new(interface{ Reason() string })) {
					t.Errorf("observed %v, want an error with a reason", observed)
				}
				s.requireRows(0, 0)
			})
		}
	})
}

// The handler passes its deadline on to the services that it calls.
func TestHandlerDeadlineIsTheClientsPlusTheGracePeriod(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	for key, test := range map[string]struct{ serverTimeout, extension time.Duration }{
		"client": {serverTimeout: 2 * time.Hour, extension: 30 * time.Second},
		"server": {serverTimeout: time.Minute, extension: 0},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		watched := watchCall(withTimeout(test.serverTimeout))
		requireProcessed(t, s.serve(func(ctx context.Context, request any) (any, error) {
			outer, _ := (<-watched.ctx).Deadline()
			if inner, _ := ctx.Deadline(); inner.Sub(outer) != test.extension {
				t.Errorf("%s: the deadline is %v later, want %v", key, inner.Sub(outer), test.extension)
			}
			return s.create(ctx, request)
		}, watched.intercept, s.interceptor()).call(ctx, createMethod, "c1", tea(), key))
		cancel()
	}
}

func TestServersOwnLimitsApplyImmediately(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, test := range map[string]struct {
			departure

			handlerTimeout time.Duration
		}{
			"outer deadline":                   {departure: departure{timeout: time.Hour, leave: awaitTimeout, outer: withTimeout(shortTimeout)}},
			"outer deadline after a departure": {departure: departure{timeout: time.Hour, leave: cancelCall, outer: withTimeout(shortTimeout)}},
			"HandlerTimeout after a departure": {departure: departures["cancels"], handlerTimeout: shortTimeout},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				onFakeClock(t, idempotency.Config{HandlerTimeout: test.handlerTimeout}, func(t *testing.T, s *shop) {
					began := time.Now()
					err := test.call(s, func(ctx context.Context, request any) (any, error) {
						_, _ = s.create(ctx, request) // The rollback may come first.
						return awaitEnd(ctx)
					}, idempotencygrpc.WithGracePeriod(time.Hour))
					if status.Code(err) != codes.DeadlineExceeded && !errors.Is(err, context.DeadlineExceeded) {
						t.Errorf("got %v, want a timeout", err)
					}
					if elapsed := time.Since(began); elapsed >= time.Hour {
						t.Errorf("the call took %v, want no grace period", elapsed)
					}
					s.requireRows(0, 0)
				})
			})
		}
	})
}

// awaitEnd is the end of a handler that ignores why its context has ended.
func awaitEnd(ctx context.Context) (any, error) {
	<-ctx.Done()
	return &pb.SimpleResponse{}, nil
}

func TestCancellationByTheServerAppliesImmediately(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	var abort context.CancelFunc
	watched := watchCall(func(ctx context.Context) (context.Context, context.CancelFunc) {
		ctx, abort = context.WithCancel(ctx)
		return ctx, abort
	})
	r := s.serve(s.createThen(func(ctx context.Context) (any, error) {
		abort()
		return awaitEnd(ctx)
	}), watched.intercept, s.interceptor(idempotencygrpc.WithGracePeriod(time.Hour))).create("k")
	requireStatus(t, r.err, codes.Canceled, "the call was cancelled")
	s.requireRows(0, 0)
}

func TestHandlersContextEndsWithTheCall(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	retained := make(chan context.Context, 1)
	requireProcessed(t, s.serve(func(ctx context.Context, request any) (any, error) {
		retained <- ctx
		return s.create(ctx, request)
	}, s.interceptor(idempotencygrpc.WithGracePeriod(time.Hour))).create("k"))
	<-(<-retained).Done()
}

func TestDeadlineBehindAReplacedStreamAppliesWithAWarning(t *testing.T) {
	t.Parallel()
	onFakeClock(t, idempotency.Config{}, func(t *testing.T, s *shop) {
		d := departure{timeout: shortTimeout, leave: awaitTimeout, outer: replaceStream}
		if err := d.call(s, s.createThen(awaitEnd), idempotencygrpc.WithGracePeriod(time.Hour)); err == nil {
			t.Error("the call succeeded")
		}
		s.requireLogged("give the replacement a Context method")
		s.requireRows(0, 0)
	})
}

// A duplicate has not started, so it stops waiting when its client gives up.
func TestWaitingDuplicateEndsWithItsClient(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		onFakeClock(t, idempotency.Config{Wait: time.Hour}, func(t *testing.T, s *shop) {
			started := make(chan struct{})
			finish := make(chan struct{})
			first := make(chan reply, 1)
			c := s.serve(s.createThen(func(context.Context) (any, error) {
				close(started)
				<-finish
				return &pb.SimpleResponse{}, nil
			}))
			go func() { first <- c.create("k") }()
			<-started

			// The duplicate's client cancels too when it times out, so only the server's deadline has a certain result.
			for code, d := range map[codes.Code]departure{
				codes.Canceled: departures["cancels"],
				codes.Aborted:  {timeout: time.Hour, leave: awaitTimeout, outer: withTimeout(shortTimeout)},
			} {
				ctx, cancel := context.WithTimeout(t.Context(), d.timeout)
				watched := watchCall(d.outer)
				duplicate := s.serve(s.create, watched.intercept, s.interceptor(idempotencygrpc.WithGracePeriod(time.Hour)))
				go duplicate.call(ctx, createMethod, "c1", tea(), "k")
				<-watched.ctx
				d.leave(cancel, duplicate)
				if err := <-watched.returned; status.Code(err) != code {
					t.Errorf("got %v, want %v", err, code)
				}
				cancel()
			}
			close(finish)
			requireProcessed(t, <-first)
			s.requireRows(1, 1)
			if strings.Contains(s.log.String(), "replacement") {
				t.Errorf("got the log:\n%s", s.log)
			}
		})
	})
}
