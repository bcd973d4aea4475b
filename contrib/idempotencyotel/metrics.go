package idempotencyotel

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"

	"github.com/gorm-idempotency/idempotency"
)

// secondsBuckets replaces the SDK's default boundaries, which suit milliseconds.
var secondsBuckets = []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}

// metrics records observations. Dashboards depend on the names, units and labels of its instruments.
type metrics struct {
	duration metric.Float64Histogram
	waiting  metric.Float64Histogram
	swept    metric.Int64Counter

	deliveryLabels *deliveryLabels
	sweepLabels    metric.MeasurementOption
}

func newMetrics(s settings, sources map[string]idempotency.SourceConfig) *metrics {
	meter := s.meterProvider.Meter(scopeName)
	return &metrics{
		duration:       newHistogram(meter, "idempotency.delivery.duration", "Duration of the call that delivered an event."),
		waiting:        newHistogram(meter, "idempotency.delivery.waiting", "Time spent waiting for another delivery of the event."),
		swept:          newCounter(meter, "idempotency.swept.keys", "Expired keys that the sweeper has deleted."),
		deliveryLabels: newDeliveryLabels(s, sources),
		sweepLabels:    s.labels(),
	}
}

func (m *metrics) record(ctx context.Context, observation idempotency.Observation) {
	if observation.Kind == idempotency.Swept {
		m.swept.Add(ctx, observation.Count, m.sweepLabels)
		return
	}
	labels := m.deliveryLabels.of(observation.Source, observation.Kind)
	m.duration.Record(ctx, observation.Duration.Seconds(), labels...)
	if observation.Waited > 0 {
		m.waiting.Record(ctx, observation.Waited.Seconds(), labels...)
	}
}

func newHistogram(meter metric.Meter, name, description string) metric.Float64Histogram {
	histogram, err := meter.Float64Histogram(name,
		metric.WithDescription(description), metric.WithUnit("s"), metric.WithExplicitBucketBoundaries(secondsBuckets...))
	reportInstrumentError(name, err)
	if histogram == nil { // A provider may return a usable instrument together with an error.
		return noop.Float64Histogram{}
	}
	return histogram
}

func newCounter(meter metric.Meter, name, description string) metric.Int64Counter {
	counter, err := meter.Int64Counter(name, metric.WithDescription(description))
	reportInstrumentError(name, err)
	if counter == nil {
		return noop.Int64Counter{}
	}
	return counter
}

func reportInstrumentError(name string, err error) {
	if err != nil {
		otel.Handle(fmt.Errorf("idempotencyotel: create the instrument %s: %w", name, err))
	}
}
