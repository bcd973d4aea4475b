package idempotencyotel_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// secret stands for a payload, which must not reach any span.
const secret = "4242-SECRET"

type order struct {
	ID string `gorm:"primaryKey;size:100"`
}

// telemetry is an SDK that keeps spans and metrics in memory.
type telemetry struct {
	t        *testing.T
	recorder *tracetest.SpanRecorder
	reader   *sdkmetric.ManualReader
	tracer   trace.Tracer
	options  []idempotencyotel.Option
}

func newTelemetry(t *testing.T, opts ...sdktrace.TracerProviderOption) *telemetry {
	recorder := tracetest.NewSpanRecorder()
	reader := sdkmetric.NewManualReader()
	provider := sdktrace.NewTracerProvider(append(opts, sdktrace.WithSpanProcessor(recorder))...)
	return &telemetry{
		t:        t,
		recorder: recorder,
		reader:   reader,
		tracer:   provider.Tracer("test"),
		options: []idempotencyotel.Option{
			idempotencyotel.WithTracerProvider(provider),
			idempotencyotel.WithMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader))),
		},
	}
}

// open returns an instrumented handle on a new database, and its telemetry.
func open(t *testing.T, config idempotency.Config) (*gorm.DB, *telemetry) {
	t.Helper()
	tel := newTelemetry(t)
	return connect(t, testdb.Of(t).DSN(t), idempotencyotel.Instrument(config, tel.options...)), tel
}

func connect(t testing.TB, dsn string, config idempotency.Config) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	noError(t, err)
	pool, err := db.DB()
	noError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	noError(t, db.Use(idempotency.New(testdb.Configure(t, config))))
	noError(t, db.AutoMigrate(&order{}))
	return db
}

func noError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func succeed(*gorm.DB) error { return nil }

func deliver(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
	_, err := idempotency.Do(db, "shop", id, []byte(secret), handler)
	return err
}

// numberedEvents returns events with the IDs "0" to count-1.
func numberedEvents(count int) []idempotency.Event {
	events := make([]idempotency.Event, count)
	for i := range events {
		events[i] = idempotency.Event{ID: strconv.Itoa(i), Body: []byte(secret)}
	}
	return events
}

// spans returns the ended spans in the order in which they ended, and checks their number.
func (tel *telemetry) spans(want int) []sdktrace.ReadOnlySpan {
	tel.t.Helper()
	spans := tel.recorder.Ended()
	if len(spans) != want {
		tel.t.Fatalf("got %d ended spans, want %d", len(spans), want)
	}
	return spans
}

// metrics collects once, and returns the metrics by name.
func (tel *telemetry) metrics() map[string]metricdata.Metrics {
	tel.t.Helper()
	var collected metricdata.ResourceMetrics
	noError(tel.t, tel.reader.Collect(context.Background(), &collected))
	byName := make(map[string]metricdata.Metrics)
	for _, scope := range collected.ScopeMetrics {
		for _, m := range scope.Metrics {
			byName[m.Name] = m
		}
	}
	return byName
}

// points maps the labels of a metric's series, such as "outcome=executed,source=shop", to its value or count.
type points map[string]int64

func pointsOf(m metricdata.Metrics) points {
	found := make(points)
	encoder := attribute.DefaultEncoder()
	var numbers []metricdata.DataPoint[int64]
	switch data := m.Data.(type) {
	case metricdata.Histogram[float64]:
		for _, point := range data.DataPoints {
			found[point.Attributes.Encoded(encoder)] = int64(point.Count)
		}
	case metricdata.Sum[int64]:
		numbers = data.DataPoints
	case metricdata.Gauge[int64]:
		numbers = data.DataPoints
	}
	for _, point := range numbers {
		found[point.Attributes.Encoded(encoder)] = point.Value
	}
	return found
}

func (tel *telemetry) wantPoints(name string, want points) {
	tel.t.Helper()
	if got := pointsOf(tel.metrics()[name]); !maps.Equal(got, want) {
		tel.t.Errorf("%s: got %v, want %v", name, got, want)
	}
}

type attributes map[string]string

func attributesOf(span sdktrace.ReadOnlySpan) attributes {
	found := make(attributes)
	for _, a := range span.Attributes() {
		found[string(a.Key)] = a.Value.String()
	}
	return found
}

// wantSpan checks all attributes of a span, and that it has the status Error if and only if it has an error.type.
func wantSpan(t *testing.T, span sdktrace.ReadOnlySpan, want attributes) {
	t.Helper()
	if got := attributesOf(span); !maps.Equal(got, want) {
		t.Errorf("%s: got the attributes %v, want %v", span.Name(), got, want)
	}
	wantCode := codes.Unset
	if want["error.type"] != "" {
		wantCode = codes.Error
	}
	if got := span.Status().Code; got != wantCode {
		t.Errorf("%s: got the status %v, want %v", span.Name(), got, wantCode)
	}
}

// delivery returns the attributes of a delivery's span. more has alternating keys and values.
func delivery(id, outcome string, more ...string) attributes {
	want := attributes{"event.source": "shop", "event.id": id, "idempotency.outcome": outcome}
	for pair := range slices.Chunk(more, 2) {
		want[pair[0]] = pair[1]
	}
	return want
}

func wantParent(t *testing.T, child, parent sdktrace.ReadOnlySpan) {
	t.Helper()
	if child.Parent().SpanID() != parent.SpanContext().SpanID() {
		t.Errorf("%s is not the parent of %s", parent.Name(), child.Name())
	}
}

func textOf(span sdktrace.ReadOnlySpan) string {
	return fmt.Sprint(span.Name(), attributesOf(span), span.Status(), span.Events())
}
