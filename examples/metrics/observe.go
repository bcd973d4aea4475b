package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
)

// Copy this file into your application. Set Config.Observe to the result of Observe, and call ObserveTable after
// opening the database.

// Observe returns a function that records the library's observations as metrics, with a span for each delivery.
func Observe(meter metric.Meter, tracer trace.Tracer) (func(context.Context, idempotency.Observation), error) {
	seconds := metric.WithExplicitBucketBoundaries(.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10)
	took, err1 := meter.Float64Histogram("idempotency.delivery.duration", metric.WithUnit("s"), seconds)
	waited, err2 := meter.Float64Histogram("idempotency.delivery.waiting", metric.WithUnit("s"), seconds)
	swept, err3 := meter.Int64Counter("idempotency.swept.keys")
	observe := func(ctx context.Context, o idempotency.Observation) {
		if o.Kind == idempotency.Swept {
			swept.Add(ctx, o.Count)
			return
		}
		labels := metric.WithAttributes(attribute.String("source", o.Source), attribute.String("outcome", string(o.Kind)))
		took.Record(ctx, o.Duration.Seconds(), labels)
		if o.Waited > 0 {
			waited.Record(ctx, o.Waited.Seconds(), labels)
		}
		_, span := tracer.Start(ctx, "idempotency "+string(o.Kind), trace.WithTimestamp(time.Now().Add(-o.Duration)), trace.WithAttributes(
			attribute.String("event.source", o.Source), attribute.String("event.id", o.EventID),
		))
		if o.Err != nil {
			span.RecordError(o.Err)
		}
		span.End()
	}
	return observe, errors.Join(err1, err2, err3)
}

// ObserveTable reports the size of the table, the expired keys that the sweeper has not deleted yet, and doctor's
// findings, such as a transaction that has held keys for more than a minute. It queries the database whenever metrics
// are collected. You can call it in one process or in all of them.
func ObserveTable(meter metric.Meter, db *gorm.DB) error {
	size, err1 := meter.Int64ObservableGauge("idempotency.table.size", metric.WithUnit("By"))
	overdue, err2 := meter.Int64ObservableGauge("idempotency.overdue.keys")
	findings, err3 := meter.Int64ObservableGauge("idempotency.findings")
	_, err4 := meter.RegisterCallback(func(ctx context.Context, observer metric.Observer) error {
		report, err := doctor.Inspect(ctx, db)
		if err != nil {
			return fmt.Errorf("inspect the table of keys: %w", err)
		}
		observer.ObserveInt64(overdue, report.Overdue)
		observer.ObserveInt64(findings, 0, metric.WithAttributes(attribute.String("check", "none")))
		for _, finding := range report.Findings {
			observer.ObserveInt64(findings, 1, metric.WithAttributes(attribute.String("check", finding.Check)))
		}
		var bytes int64
		err = db.WithContext(ctx).Raw("SELECT pg_total_relation_size(?::regclass)", report.Table).Scan(&bytes).Error
		observer.ObserveInt64(size, bytes)
		return err
	}, size, overdue, findings)
	return errors.Join(err1, err2, err3, err4)
}
