package idempotencyotel

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel"

	"github.com/gorm-idempotency/idempotency"
)

// Instrument returns a copy of config that records metrics, and a span for each call of Do, DoValue and DoBatch. The
// span is the parent of the spans that the handler starts from the context of its tx.
//
//	err := gormDB.Use(idempotency.New(idempotencyotel.Instrument(config)))
//
// config.Trace and config.Observe are still called, so set them first. The span starts from the context that Trace
// returns, and is in the context that Observe receives.
//
// An attempt of package inbox has a consumer span, with a link to the trace in its message's headers.
//
// Spans never contain the text of a handler's error, because it may quote a payload. To describe an error, implement
// Reason() string on it. The list of failed events uses the same method.
//
// If an instrument cannot be created, the error is passed to [otel.Handle], and deliveries are not affected.
func Instrument(config idempotency.Config, opts ...Option) idempotency.Config {
	s := newSettings(opts)
	i := &instrumentation{
		spans:       newSpans(s),
		metrics:     newMetrics(s, config.Sources),
		userTrace:   config.Trace,
		userObserve: config.Observe,
	}
	config.Trace = i.trace
	config.Observe = i.observe
	return config
}

// instrumentation implements Config.Trace and Config.Observe.
type instrumentation struct {
	spans   *spans
	metrics *metrics

	// These functions of the original Config may be nil.
	userTrace   func(context.Context, idempotency.Call) (context.Context, func(error))
	userObserve func(context.Context, idempotency.Observation)
}

func (i *instrumentation) trace(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
	// This comes first, because the user's Trace may be another instrumentation of the same call, which marks the context.
	message, isAttempt := attemptOf(ctx, call)
	userCtx, userEnd := i.callUserTrace(ctx, call)
	if userCtx != nil {
		ctx = userCtx
	}
	var span *callSpan
	if isAttempt {
		ctx, span = i.spans.startAttempt(ctx, call, message)
	} else {
		ctx, span = i.spans.start(ctx, call)
	}
	return ctx, func(err error) {
		span.end(err)
		if userEnd != nil {
			userEnd(err)
		}
	}
}

// callUserTrace recovers from a panic. The call would otherwise have no span, and its outcome would be recorded on the
// span of an enclosing call.
func (i *instrumentation) callUserTrace(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
	if i.userTrace == nil {
		return nil, nil
	}
	defer func() {
		if panicked := recover(); panicked != nil {
			// Only the type is reported, because the text may contain a payload.
			otel.Handle(fmt.Errorf("idempotencyotel: Config.Trace panicked with a %T", panicked))
		}
	}()
	return i.userTrace(ctx, call)
}

func (i *instrumentation) observe(ctx context.Context, observation idempotency.Observation) {
	i.metrics.record(ctx, observation)
	i.spans.record(ctx, observation)
	if i.userObserve != nil {
		i.userObserve(ctx, observation)
	}
}
