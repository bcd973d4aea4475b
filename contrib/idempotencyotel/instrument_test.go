package idempotencyotel_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestInstrumentCallsTheUsersHooks(t *testing.T) {
	t.Parallel()
	tel := newTelemetry(t)
	failure := errors.New(secret)
	var ended error
	config := idempotency.Config{
		Trace: func(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
			ctx, span := tel.tracer.Start(ctx, "user "+call.EventID)
			return ctx, func(err error) {
				ended = err
				span.End()
			}
		},
		Observe: func(ctx context.Context, o idempotency.Observation) { trace.SpanFromContext(ctx).RecordError(o.Err) },
	}
	db := connect(t, testdb.Of(t).DSN(t), idempotencyotel.Instrument(config, tel.options...))
	_ = deliver(db, "1", func(*gorm.DB) error { return failure })

	spans := tel.spans(2)
	wantParent(t, spans[0], spans[1])
	if len(spans[0].Events()) != 1 {
		t.Errorf("got the events %v, want the error that Observe recorded", spans[0].Events())
	}
	if !errors.Is(ended, failure) {
		t.Errorf("the user's end function got %v, want %v", ended, failure)
	}
}

func TestFaultyHooksDoNotLoseTelemetry(t *testing.T) {
	t.Parallel()
	type end = func(error)
	for name, config := range map[string]idempotency.Config{
		"Trace returns nil": {Trace: func(context.Context, idempotency.Call) (context.Context, end) { return nil, nil }},
		"Trace panics":      {Trace: func(context.Context, idempotency.Call) (context.Context, end) { panic(secret) }},
		"end panics": {Trace: func(ctx context.Context, _ idempotency.Call) (context.Context, end) {
			return ctx, func(error) { panic(secret) }
		}},
		"Observe panics": {Observe: func(context.Context, idempotency.Observation) { panic(secret) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, tel := open(t, config)
			noError(t, deliver(db, "1", succeed))
			wantSpan(t, tel.spans(1)[0], delivery("1", "executed"))
			tel.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": 1})
		})
	}
}

func TestInstrumentForTwoProviders(t *testing.T) {
	t.Parallel()
	first := newTelemetry(t)
	second := newTelemetry(t)
	config := idempotencyotel.Instrument(idempotency.Config{}, first.options...)
	config = idempotencyotel.Instrument(config, append(second.options, idempotencyotel.WithAttributes(attribute.String("db", "eu")))...)
	noError(t, deliver(connect(t, testdb.Of(t).DSN(t), config), "1", succeed))

	wantSpan(t, first.spans(1)[0], delivery("1", "executed"))
	wantSpan(t, second.spans(1)[0], delivery("1", "executed", "db", "eu"))
	first.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": 1})
	second.wantPoints("idempotency.delivery.duration", points{"db=eu,outcome=executed,source=shop": 1})
}

// No other test uses the global providers.
func TestGlobalProvidersAreTheDefault(t *testing.T) {
	t.Parallel()
	config := idempotencyotel.Instrument(idempotency.Config{}, nil, idempotencyotel.WithTracerProvider(nil), idempotencyotel.WithMeterProvider(nil))
	tel := globalTelemetry()
	tel.t = t
	before := len(tel.recorder.Ended())
	noError(t, deliver(connect(t, testdb.Of(t).DSN(t), config), "1", succeed))

	wantSpan(t, tel.spans(before + 1)[before], delivery("1", "executed"))
	tel.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": int64(before + 1)})
}

// globalTelemetry sets the global providers, which works only once per process.
var globalTelemetry = sync.OnceValue(func() *telemetry {
	tel := &telemetry{recorder: tracetest.NewSpanRecorder(), reader: sdkmetric.NewManualReader()}
	otel.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(tel.recorder)))
	otel.SetMeterProvider(sdkmetric.NewMeterProvider(sdkmetric.WithReader(tel.reader)))
	return tel
})

func TestHistogramsAreInSeconds(t *testing.T) {
	t.Parallel()
	tel := newTelemetry(t)
	config := idempotencyotel.Instrument(idempotency.Config{}, tel.options...)
	config.Observe(t.Context(), idempotency.Observation{Kind: idempotency.Replayed, Source: "shop", Duration: 1500e6, Waited: 250e6})

	wantBounds := []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}
	for name, wantSum := range map[string]float64{"idempotency.delivery.duration": 1.5, "idempotency.delivery.waiting": .25} {
		m := tel.metrics()[name]
		point := m.Data.(metricdata.Histogram[float64]).DataPoints[0]
		if m.Unit != "s" || point.Sum != wantSum || !slices.Equal(point.Bounds, wantBounds) {
			t.Errorf("%s: got %v %s with the bounds %v, want %v s with %v", name, point.Sum, m.Unit, point.Bounds, wantSum, wantBounds)
		}
	}
}

func TestSourceLabelsAreBounded(t *testing.T) {
	t.Parallel()
	tel := newTelemetry(t)
	config := idempotencyotel.Instrument(idempotency.Config{Sources: map[string]idempotency.SourceConfig{"listed": {}}}, tel.options...)
	observe := func(source string, kind idempotency.Kind) {
		config.Observe(t.Context(), idempotency.Observation{Kind: kind, Source: source})
	}
	observe("\xff", idempotency.Refused)
	observe("first", idempotency.Executed)
	var tenants sync.WaitGroup
	for i := range 149 {
		tenants.Go(func() { observe(fmt.Sprint("tenant-", i), idempotency.Executed) })
	}
	tenants.Wait()
	observe("listed", idempotency.Executed)
	observe("first", idempotency.Replayed)

	got := pointsOf(tel.metrics()["idempotency.delivery.duration"])
	for labels, want := range (points{
		"outcome=executed,source=_OTHER": 50,
		"outcome=refused,source=_OTHER":  1,
		"outcome=executed,source=listed": 1,
		"outcome=replayed,source=first":  1,
	}) {
		if got[labels] != want {
			t.Errorf("%s: got %d, want %d", labels, got[labels], want)
		}
	}
	if len(got) != 104 {
		t.Errorf("got %d series, want 104", len(got))
	}
}

// The span adds values to the handler's context. That must not make the caller's own context look like other work.
func TestStatementsWithoutTheHandlersContextDoNotEscape(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		request, requestSpan := tel.tracer.Start(t.Context(), "request")
		defer requestSpan.End()
		for name, original := range map[string]context.Context{"request": request, "cancellable": t.Context()} {
			write := func(id string) error {
				child, span := tel.tracer.Start(request, "child")
				defer span.End()
				errs := []error{
					db.Create(&order{ID: id + " global"}).Error,
					db.WithContext(original).Create(&order{ID: id + " original"}).Error,
					db.Transaction(func(tx *gorm.DB) error { return tx.Create(&order{ID: id + " transaction"}).Error }),
				}
				if original == request {
					errs = append(errs, db.WithContext(child).Create(&order{ID: id + " child"}).Error)
				}
				return errors.Join(errs...)
			}
			rollback := errors.New("roll back")
			err := deliver(db.WithContext(original), name, func(*gorm.DB) error {
				inGoroutine := make(chan error)
				go func() { inGoroutine <- write("goroutine") }()
				if err := <-inGoroutine; !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s: on a goroutine: got error %v, want ErrRefused", name, err)
				}
				if err := write("handler"); err != nil {
					return err
				}
				return rollback
			})
			if !errors.Is(err, rollback) {
				t.Fatalf("%s: %v", name, err)
			}
			var survivors []order
			noError(t, db.Find(&survivors).Error)
			if len(survivors) > 0 {
				t.Fatalf("%s: these writes survived the rollback: %v", name, survivors)
			}
		}
	})
}
