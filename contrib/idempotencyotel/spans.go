package idempotencyotel

import (
	"context"
	"maps"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/gorm-idempotency/idempotency"
)

const (
	deliverySpanName = "idempotency.delivery"
	batchSpanName    = "idempotency.batch"
)

// The attributes of spans.
const (
	sourceKey      = attribute.Key("event.source")
	eventIDKey     = attribute.Key("event.id")
	outcomeKey     = attribute.Key("idempotency.outcome")
	provisionalKey = attribute.Key("idempotency.provisional")
	waitedKey      = attribute.Key("idempotency.waited")
	attemptKey     = attribute.Key("idempotency.attempt")
	batchSizeKey   = attribute.Key("idempotency.batch.size")
	errorTypeKey   = attribute.Key("error.type")

	// batchCountPrefix is followed by an outcome.
	batchCountPrefix = "idempotency.batch."
)

// spans starts a span for each call, and finds it again when the call is observed.
type spans struct {
	tracer     trace.Tracer
	attributes []attribute.KeyValue
}

// callSpanKey is the context key of the innermost *callSpan. It includes the owner, because a Config may be
// instrumented for several providers.
type callSpanKey struct{ owner *spans }

func newSpans(s settings) *spans {
	return &spans{tracer: s.tracerProvider.Tracer(scopeName), attributes: s.attributes}
}

func (s *spans) start(ctx context.Context, call idempotency.Call, opts ...trace.SpanStartOption) (context.Context, *callSpan) {
	name := deliverySpanName
	subject := eventIDKey.String(call.EventID)
	if call.Batch {
		name = batchSpanName
		subject = batchSizeKey.Int(call.Events)
	}
	attributes := slices.Concat(s.attributes, []attribute.KeyValue{sourceKey.String(call.Source), subject})
	opts = append(opts, trace.WithAttributes(attributes...))
	ctx, span := s.tracer.Start(ctx, name, opts...) //nolint:spancheck // callSpan.end ends it.

	// A span that is not sampled is stored too, so that it hides the span of an enclosing call.
	c := &callSpan{span: span, batch: call.Batch}
	return context.WithValue(ctx, callSpanKey{owner: s}, c), c //nolint:spancheck // See above.
}

// record adds an observation to the span of its call.
func (s *spans) record(ctx context.Context, observation idempotency.Observation) {
	// These do not come from a call, so a span in ctx belongs to an enclosing one.
	if observation.Kind == idempotency.Refused || observation.Kind == idempotency.Swept {
		return
	}
	c, found := ctx.Value(callSpanKey{owner: s}).(*callSpan)
	if found && c.span.IsRecording() {
		c.add(observation)
	}
}

// callSpan is the span of one call, with a summary of its observations. Only the call's goroutine uses it.
type callSpan struct {
	span  trace.Span
	batch bool

	// outcome is that of a single delivery, and counts has those of a batch.
	outcome idempotency.Kind
	counts  map[idempotency.Kind]int

	provisional bool
	longestWait time.Duration
}

func (c *callSpan) add(observation idempotency.Observation) {
	c.addOutcome(observation.Kind)
	c.provisional = c.provisional || observation.Provisional
	c.longestWait = max(c.longestWait, observation.Waited)
}

func (c *callSpan) addOutcome(kind idempotency.Kind) {
	if !c.batch {
		c.outcome = kind
		return
	}
	if c.counts == nil {
		c.counts = make(map[idempotency.Kind]int)
	}
	c.counts[kind]++
}

// end ends the span of a call that returned err.
func (c *callSpan) end(err error) {
	defer c.span.End()
	if !c.span.IsRecording() {
		return
	}
	c.span.SetAttributes(c.summary()...)
	if isFailure(err) {
		c.span.SetAttributes(errorTypeKey.String(errorType(err)))
		c.span.SetStatus(codes.Error, errorDescription(err))
	}
}

func (c *callSpan) summary() []attribute.KeyValue {
	var attributes []attribute.KeyValue
	if c.outcome != "" {
		attributes = append(attributes, outcomeKey.String(string(c.outcome)))
	}
	for _, kind := range slices.Sorted(maps.Keys(c.counts)) {
		attributes = append(attributes, attribute.Int(batchCountPrefix+string(kind), c.counts[kind]))
	}
	if c.provisional {
		attributes = append(attributes, provisionalKey.Bool(true))
	}
	if c.longestWait > 0 {
		attributes = append(attributes, waitedKey.Float64(c.longestWait.Seconds()))
	}
	return attributes
}
