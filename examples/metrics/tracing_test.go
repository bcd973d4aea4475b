package main

import (
	"errors"
	"testing"

	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/plugin/opentelemetry/tracing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

type note struct{ Text string }

// With GORM's tracing plugin, no statement escapes the handler's transaction, and those on tx are children of the
// delivery's span. The test is in this module so that users of idempotencyotel do not inherit that plugin's dependencies.
func TestWithGORMTracingPlugin(t *testing.T) {
	t.Parallel()
	for name, order := range map[string][]int{"registered first": {0, 1}, "registered last": {1, 0}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			recorder := tracetest.NewSpanRecorder()
			provider := trace.NewTracerProvider(trace.WithSpanProcessor(recorder))
			plugins := []gorm.Plugin{
				tracing.NewPlugin(tracing.WithTracerProvider(provider), tracing.WithoutMetrics()),
				idempotency.New(idempotencyotel.Instrument(idempotency.Config{}, idempotencyotel.WithTracerProvider(provider))),
			}
			gormDB, err := gorm.Open(pipeline.Open(gormtest.DSN(t)), &gorm.Config{Logger: logger.Discard})
			if err != nil {
				t.Fatal(err)
			}
			if err := errors.Join(gormDB.AutoMigrate(&note{}), gormDB.Use(plugins[order[0]]), gormDB.Use(plugins[order[1]])); err != nil {
				t.Fatal(err)
			}

			request, requestSpan := provider.Tracer("test").Start(t.Context(), "request")
			defer requestSpan.End()
			child, childSpan := provider.Tracer("test").Start(request, "child")
			defer childSpan.End()
			writeWithoutTx := func(where string) error {
				return errors.Join(
					gormDB.Create(&note{where + ", global handle"}).Error,
					gormDB.WithContext(request).Create(&note{where + ", caller's context"}).Error,
					gormDB.WithContext(child).Create(&note{where + ", derived context"}).Error,
				)
			}
			rollback := errors.New("roll back")
			_, err = idempotency.Do(gormDB.WithContext(request), "shop", "1", nil, func(tx *gorm.DB) error {
				inGoroutine := make(chan error)
				go func() { inGoroutine <- writeWithoutTx("goroutine") }()
				if err := <-inGoroutine; !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("on a goroutine: got error %v, want ErrRefused", err)
				}
				if err := errors.Join(writeWithoutTx("handler"), tx.Create(&note{"tx"}).Error); err != nil {
					return err
				}
				return rollback
			})
			if !errors.Is(err, rollback) {
				t.Fatal(err)
			}

			spans := recorder.Ended()
			if len(spans) != 8 {
				t.Fatalf("got %d spans, want 7 statements and the delivery", len(spans))
			}
			if onTx := spans[6]; onTx.Parent().SpanID() != spans[7].SpanContext().SpanID() {
				t.Errorf("%s is not the parent of %s", spans[7].Name(), onTx.Name())
			}
			var survivors []note
			if err := gormDB.Find(&survivors).Error; err != nil || len(survivors) > 0 {
				t.Errorf("got the writes %v after the rollback, and the error %v", survivors, err)
			}
		})
	}
}
