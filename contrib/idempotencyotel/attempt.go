package idempotencyotel

import (
	"context"
	"maps"
	"net/http"
	"slices"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// insideAttemptKey marks the context of an inbox handler, which may use its message's key again on another database.
type insideAttemptKey struct{ source, id string }

// attemptOf returns the inbox message that a call processes. It reports false for the calls that the message's handler
// makes, although their context has the message too.
func attemptOf(ctx context.Context, call idempotency.Call) (inbox.Message, bool) {
	message, found := inbox.FromContext(ctx)
	hasMessageKey := found && call.Source == message.Source && call.EventID == message.ID
	if !hasMessageKey {
		return inbox.Message{}, false
	}
	nested := ctx.Value(insideAttemptKey{source: message.Source, id: message.ID}) != nil
	return message, !nested
}

// startAttempt starts a consumer span. The span in the message's headers is a link and not the parent, because a retry
// can run days later, and a webhook provider must not control sampling.
func (s *spans) startAttempt(ctx context.Context, call idempotency.Call, message inbox.Message) (context.Context, *callSpan) {
	opts := []trace.SpanStartOption{
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(attemptKey.Int(message.Attempt)),
	}
	if producer := producerOf(message); producer.IsValid() {
		opts = append(opts, trace.WithLinks(trace.Link{SpanContext: producer}))
	}
	ctx = context.WithValue(ctx, insideAttemptKey{source: message.Source, id: message.ID}, true)
	return s.start(ctx, call, opts...)
}

// producerOf returns the span in a message's headers, or an invalid one. It always reads W3C Trace Context, because the
// default global propagator reads nothing.
func producerOf(message inbox.Message) trace.SpanContext {
	header := canonicalHeader(message.Header)
	if producer := extractSpan(propagation.TraceContext{}, header); producer.IsValid() {
		return producer
	}
	return extractSpan(otel.GetTextMapPropagator(), header)
}

// extractSpan uses an empty context, so that it neither adopts baggage nor returns the worker's own span.
func extractSpan(propagator propagation.TextMapPropagator, header http.Header) trace.SpanContext {
	return trace.SpanContextFromContext(propagator.Extract(context.Background(), propagation.HeaderCarrier(header)))
}

// canonicalHeader merges names that differ only in case. It sorts them, so that every attempt reads the same value.
func canonicalHeader(stored map[string][]string) http.Header {
	header := make(http.Header, len(stored))
	for _, name := range slices.Sorted(maps.Keys(stored)) {
		for _, value := range stored[name] {
			header.Add(name, value)
		}
	}
	return header
}
