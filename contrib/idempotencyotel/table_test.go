package idempotencyotel_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func (tel *telemetry) observeTable(db *gorm.DB, opts ...idempotencyotel.Option) (unregister func() error) {
	tel.t.Helper()
	unregister, err := idempotencyotel.ObserveTable(db, append(opts, tel.options...)...)
	noError(tel.t, err)
	tel.t.Cleanup(func() { noError(tel.t, unregister()) })
	return unregister
}

// awaitGauge collects until a gauge has the series, because a collection does not wait for a slow inspection.
func (tel *telemetry) awaitGauge(name, labels string) map[string]metricdata.Metrics {
	tel.t.Helper()
	ctx, cancel := context.WithTimeout(tel.t.Context(), 2*time.Minute)
	defer cancel()
	poll := time.NewTicker(10 * time.Millisecond)
	defer poll.Stop()
	for {
		metrics := tel.metrics()
		if _, found := pointsOf(metrics[name])[labels]; found {
			return metrics
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			tel.t.Fatalf("%s{%s} was not reported", name, labels)
		}
	}
}

func wantGaugesOfOverdueKeys(t *testing.T, db *gorm.DB) {
	t.Helper()
	keys := make([]testsql.Key, 20)
	for i := range keys {
		keys[i] = testsql.Key{Source: "shop", EventID: fmt.Sprint(i), ClaimedAt: time.Now().Add(-72 * time.Hour), Retention: time.Hour}
	}
	noError(t, db.Exec(testsql.InsertKeys(t, keys...)).Error)
	tel := newTelemetry(t)
	unregister := tel.observeTable(db)

	metrics := tel.awaitGauge("idempotency.findings", "check=none")
	if got := pointsOf(metrics["idempotency.findings"]); got["check=none"] != 0 || got["check=overdue-keys"] != 1 {
		t.Errorf("got the findings %v, want overdue-keys", got)
	}
	if got := pointsOf(metrics["idempotency.overdue.keys"]); got[""] != 20 {
		t.Errorf("got the overdue keys %v, want 20", got)
	}
	size := metrics["idempotency.table.size"]
	if got := pointsOf(size); got[""] < 4096 || size.Unit != "By" {
		t.Errorf("got the size %v %s, want at least a page", got, size.Unit)
	}

	noError(t, unregister())
	if got := tel.metrics(); len(got) > 0 {
		t.Errorf("got %v after unregistering", got)
	}
}

func TestObserveTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { wantGaugesOfOverdueKeys(t, testsql.Open(t, testdb.Of(t).DSN(t))) })
}

func TestObserveTableWithPartitions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := testsql.Open(t, testdb.Of(t).DSN(t))
		noError(t, db.Exec("DROP SCHEMA public CASCADE; CREATE SCHEMA public").Error)
		pool, err := db.DB()
		noError(t, err)
		noError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(4)))
		var parentBytes int64
		noError(t, db.Raw("SELECT pg_total_relation_size('idempotency_keys')").Scan(&parentBytes).Error)
		if parentBytes != 0 {
			t.Fatal("the table is not partitioned")
		}
		wantGaugesOfOverdueKeys(t, db)
	}, testdb.PostgreSQL)
}

// Unlike the driver of the other tests, GORM's default SQLite driver has no dbstat.
func TestObserveTableWithCgoSQLite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, err := gorm.Open(sqlite.Open(testdb.Of(t).DSN(t)))
		noError(t, err)
		pool, err := db.DB()
		noError(t, err)
		t.Cleanup(func() { _ = pool.Close() })
		noError(t, db.Use(idempotency.New(idempotency.Config{})))
		wantGaugesOfOverdueKeys(t, db)
	}, testdb.SQLite)
}

func TestObserveTwoTablesOfWhichOneIsMissing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		tel := newTelemetry(t)
		for _, table := range []string{"idempotency_keys", "missing"} {
			tel.observeTable(connect(t, dsn, idempotency.Config{Table: table}), idempotencyotel.WithAttributes(attribute.String("table", table)))
		}
		tel.awaitGauge("idempotency.findings", "check=schema,table=missing")
		metrics := tel.awaitGauge("idempotency.table.size", "table=idempotency_keys")
		for _, name := range []string{"idempotency.table.size", "idempotency.overdue.keys"} {
			if got := pointsOf(metrics[name]); len(got) != 1 {
				t.Errorf("%s: got %v, want only the table that exists", name, got)
			}
		}
	})
}

func TestFailedInspectionKeepsOtherMetrics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		noError(t, deliver(db, "1", succeed))
		tel.observeTable(db)
		pool, err := db.DB()
		noError(t, err)
		noError(t, pool.Close())

		tel.wantPoints("idempotency.findings", nil)
		tel.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": 1})
	})
}

func TestObserveTableRejectsUnusableHandles(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := testsql.Open(t, testdb.Of(t).DSN(t))
		withoutPlugin, err := gorm.Open(testdb.Of(t).PoolDialector(db.ConnPool))
		noError(t, err)
		tx := db.Begin()
		defer tx.Rollback()
		for name, test := range map[string]struct {
			db   *gorm.DB
			want error
		}{
			"nil":                {want: idempotency.ErrUnsupported},
			"without the plugin": {db: withoutPlugin, want: idempotency.ErrNotRegistered},
			"in a transaction":   {db: tx, want: idempotency.ErrUnsupported},
		} {
			if _, err := idempotencyotel.ObserveTable(test.db, newTelemetry(t).options...); !errors.Is(err, test.want) {
				t.Errorf("%s: got %v, want %v", name, err, test.want)
			}
		}
	})
}
