package idempotencyotel_test

import (
	"context"
	"strconv"
	"testing"
	"time"

	metricnoop "go.opentelemetry.io/otel/metric/noop"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	tracenoop "go.opentelemetry.io/otel/trace/noop"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// sdkConfig returns a Config that uses the SDK, with an exporter that discards spans.
func sdkConfig(b *testing.B, sampler sdktrace.Sampler) idempotency.Config {
	provider := sdktrace.NewTracerProvider(sdktrace.WithSampler(sampler), sdktrace.WithBatcher(tracetest.NewNoopExporter()))
	b.Cleanup(func() { _ = provider.Shutdown(context.Background()) })
	return idempotencyotel.Instrument(idempotency.Config{},
		idempotencyotel.WithTracerProvider(provider),
		idempotencyotel.WithMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(sdkmetric.NewManualReader()))))
}

// BenchmarkHooks measures what the module adds to one call, without the noise of a database.
func BenchmarkHooks(b *testing.B) {
	noop := idempotencyotel.Instrument(idempotency.Config{},
		idempotencyotel.WithTracerProvider(tracenoop.NewTracerProvider()), idempotencyotel.WithMeterProvider(metricnoop.NewMeterProvider()))
	single := idempotency.Call{Source: "shop", EventID: "evt_1", Events: 1}
	observation := idempotency.Observation{Kind: idempotency.Executed, Source: "shop", EventID: "evt_1", Duration: time.Millisecond}
	run := func(name string, config idempotency.Config, call idempotency.Call) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				ctx, end := config.Trace(context.Background(), call)
				for range call.Events {
					config.Observe(ctx, observation)
				}
				end(nil)
			}
		})
	}
	run("no SDK", noop, single)
	run("not sampled", sdkConfig(b, sdktrace.NeverSample()), single)
	run("sampled", sdkConfig(b, sdktrace.AlwaysSample()), single)
	run("sampled batch of 500", sdkConfig(b, sdktrace.AlwaysSample()), idempotency.Call{Source: "shop", Batch: true, Events: 500})
}

// BenchmarkDelivery measures a new event with an empty handler on PostgreSQL.
func BenchmarkDelivery(b *testing.B) {
	run := func(name string, config idempotency.Config) {
		b.Run(name, func(b *testing.B) {
			db := connect(b, testdb.Of(b).DSN(b), config)
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				noError(b, deliver(db, strconv.Itoa(i), succeed))
			}
		})
	}
	run("plain", idempotency.Config{})
	run("sampled", sdkConfig(b, sdktrace.AlwaysSample()))
}
