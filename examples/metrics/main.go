// Command metrics is a service that exports delivery and inbox metrics. It generates its own traffic. See README.md.
// It imports only the library's public packages, idempotencyotel, GORM, OpenTelemetry, Prometheus and the example shop.
package main

import (
	"context"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// instrument opens a database whose deliveries are measured, and returns the handler that Prometheus scrapes.
func instrument(open func(idempotency.Config) (*gorm.DB, error)) (*gorm.DB, http.Handler, error) {
	registry := prometheus.NewRegistry()
	reader, err := exporter.New(exporter.WithRegisterer(registry))
	if err != nil {
		return nil, nil, err
	}
	withMeter := idempotencyotel.WithMeterProvider(metric.NewMeterProvider(metric.WithReader(reader)))

	// The gauge of the oldest key covers the sources that have a retry horizon.
	config := idempotency.Config{Sources: map[string]idempotency.SourceConfig{"stripe": {RetryHorizon: 3 * 24 * time.Hour}}}
	gormDB, err := open(idempotencyotel.Instrument(config, withMeter))
	if err != nil {
		return nil, nil, err
	}
	// The database stays open until the process exits, so the gauges are never unregistered.
	if _, err := idempotencyotel.ObserveTable(gormDB, withMeter); err != nil {
		return nil, nil, err
	}
	return gormDB, promhttp.HandlerFor(registry, promhttp.HandlerOpts{}), nil
}

// openInbox creates the inbox table. The gauges find that table by themselves, so the inbox needs no instrumentation.
func openInbox(ctx context.Context, gormDB *gorm.DB) (*inbox.Inbox, error) {
	pool, err := gormDB.DB()
	if err != nil {
		return nil, err
	}
	if err := migrations.Up(ctx, pool, migrations.WithInbox()); err != nil {
		return nil, err
	}
	return inbox.New(gormDB, inbox.Config{ShutdownTimeout: 5 * time.Second, LogErrors: true})
}

func main() {
	gormDB, page, err := instrument(shop.Open)
	if err != nil {
		log.Fatal(err)
	}
	in, err := openInbox(context.Background(), gormDB)
	if err != nil {
		log.Fatal(err)
	}
	http.Handle("GET /metrics", page)
	log.Print("metrics are at http://localhost:2112/metrics")
	go func() { log.Fatal(http.ListenAndServe("localhost:2112", nil)) }()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	generateTraffic(ctx, gormDB, in) // It returns once the inbox's workers have stopped.
}
