package idempotencyotel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
)

// ObserveTable registers [gauges] for the idempotency_keys table, failed events and the inbox, from the report of
// [doctor.Inspect]. One process per database is enough. db must have the plugin, and must not be in a transaction.
//
// Call unregister before closing the database. It cancels a running inspection, and waits for it to end.
//
// Collecting metrics starts an inspection about once a minute. A collection waits for at most two seconds, and then reports
// the previous result. Gauges that cannot be read are absent, and the reason is passed to otel.Handle.
//
// [gauges]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencyotel/README.md#table-gauges
func ObserveTable(db *gorm.DB, opts ...Option) (unregister func() error, err error) {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		return nil, err
	}
	if _, inTransaction := db.Statement.ConnPool.(gorm.TxCommitter); inTransaction {
		return nil, fmt.Errorf("%w: ObserveTable was called in a transaction: pass the handle that gorm.Open returned",
			idempotency.ErrUnsupported)
	}
	s := newSettings(opts)
	meter := s.meterProvider.Meter(scopeName)
	gauges, err := newTableGauges(meter, s)
	if err != nil {
		return nil, fmt.Errorf("idempotencyotel: create the table's gauges: %w", err)
	}
	backlog, err := newBacklogGauges(meter, s, config.Sources)
	if err != nil {
		return nil, fmt.Errorf("idempotencyotel: create the backlog's gauges: %w", err)
	}
	oldestKeys, err := newOldestKeyGauges(meter, s)
	if err != nil {
		return nil, fmt.Errorf("idempotencyotel: create the gauges of the oldest keys: %w", err)
	}

	var problems problemLog
	reports := newReportCache(func(ctx context.Context) (*doctor.Report, error) {
		// The goroutine must not join a handler that happens to collect metrics.
		report, err := doctor.Inspect(idempotency.WithoutScope(ctx), db)
		if err != nil {
			return nil, err
		}
		problems.update(report)
		return report, nil
	})
	// The callback returns no error, because the SDK would then export no metrics at all.
	collect := func(ctx context.Context, observer metric.Observer) error {
		if report := reports.get(ctx); report != nil {
			gauges.observe(observer, report)
			backlog.observe(observer, report.Backlog)
			oldestKeys.observe(observer, report.OldestKeys)
		}
		return nil
	}
	instruments := append(backlog.instruments(), gauges.size, gauges.overdue, gauges.findings, oldestKeys.age, oldestKeys.horizon)
	registration, err := meter.RegisterCallback(collect, instruments...)
	if err != nil {
		reports.close()
		return nil, fmt.Errorf("idempotencyotel: register the table's gauges: %w", err)
	}
	return sync.OnceValue(func() error {
		reports.close()
		return registration.Unregister()
	}), nil
}

// tableGauges reports a doctor.Report. Dashboards depend on the names, units and labels of its instruments.
type tableGauges struct {
	settings settings

	size     metric.Int64ObservableGauge
	overdue  metric.Int64ObservableGauge
	findings metric.Int64ObservableGauge
}

func newTableGauges(meter metric.Meter, s settings) (tableGauges, error) {
	size, sizeErr := meter.Int64ObservableGauge("idempotency.table.size", metric.WithUnit("By"),
		metric.WithDescription("Size of the idempotency_keys table, including its indexes."))
	overdue, overdueErr := meter.Int64ObservableGauge("idempotency.overdue.keys",
		metric.WithDescription("Keys that expired more than a day ago and have not been deleted."))
	findings, findingsErr := meter.Int64ObservableGauge("idempotency.findings",
		metric.WithDescription("1 for each check of the idempotency_keys table or the inbox that has found a problem."))
	return tableGauges{settings: s, size: size, overdue: overdue, findings: findings}, errors.Join(sizeErr, overdueErr, findingsErr)
}

// observe omits the figures that are unknown, instead of reporting them as zero.
func (g tableGauges) observe(observer metric.Observer, report *doctor.Report) {
	// This series distinguishes a healthy table from one that could not be inspected.
	observer.ObserveInt64(g.findings, 0, g.settings.labels(attribute.String("check", "none")))
	for _, finding := range report.Findings {
		observer.ObserveInt64(g.findings, 1, g.settings.labels(attribute.String("check", finding.Check)))
	}

	tableUnusable := slices.ContainsFunc(report.Findings, func(f doctor.Finding) bool { return f.Check == "schema" })
	if tableUnusable {
		return
	}
	observer.ObserveInt64(g.overdue, report.Overdue, g.settings.labels())
	if report.Bytes > 0 {
		observer.ObserveInt64(g.size, report.Bytes, g.settings.labels())
	}
}
