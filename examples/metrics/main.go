// Command metrics is a service that exports delivery metrics. It sends itself webhooks to generate data. See README.md.
// It imports only the library's public packages, GORM, OpenTelemetry, Prometheus and the example shop.
package main

import (
	"context"
	"errors"
	"log"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "whsec_example"

// instrument opens a database whose deliveries are measured, and returns the handler that Prometheus scrapes.
func instrument(open func(idempotency.Config) (*gorm.DB, error)) (*gorm.DB, http.Handler, error) {
	registry := prometheus.NewRegistry()
	reader, err := exporter.New(exporter.WithRegisterer(registry))
	if err != nil {
		return nil, nil, err
	}
	meter := metric.NewMeterProvider(metric.WithReader(reader)).Meter("idempotency")
	observe, err := Observe(meter, otel.Tracer("idempotency"))
	if err != nil {
		return nil, nil, err
	}
	db, err := open(idempotency.Config{Observe: observe})
	if err != nil {
		return nil, nil, err
	}
	return db, promhttp.HandlerFor(registry, promhttp.HandlerOpts{}), ObserveTable(meter, db)
}

// deliver sends payments until ctx is done. Most are delivered more than once, some fail at first, and a few have a
// different payload.
func deliver(ctx context.Context, db *gorm.DB) {
	handler := webhook.Handler(db, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
		time.Sleep(rand.N(20 * time.Millisecond)) // Simulate the handler's work.
		if rand.N(10) == 0 {
			return errors.New("no luck")
		}
		return shop.NewService(db).Place(tx.Statement.Context, &shop.Order{Customer: event.ID, Article: "tea", Quantity: 1})
	})
	for event := 0; ctx.Err() == nil; event++ {
		var deliveries sync.WaitGroup
		for range 1 + rand.N(6) {
			deliveries.Go(func() {
				fixture := gormtest.Stripe(event, 1)
				if rand.N(20) == 0 {
					fixture.Body = append(fixture.Body, ' ', '1')
				}
				handler.ServeHTTP(httptest.NewRecorder(), fixture.Request(secret))
			})
		}
		deliveries.Wait() // Otherwise, deliveries would pile up on a slow machine.
		time.Sleep(20 * time.Millisecond)
	}
}

func main() {
	db, page, err := instrument(shop.Open)
	if err != nil {
		log.Fatal(err)
	}
	go deliver(context.Background(), db)
	http.Handle("GET /metrics", page)
	log.Print("metrics are at http://localhost:2112/metrics")
	log.Fatal(http.ListenAndServe("localhost:2112", nil))
}
