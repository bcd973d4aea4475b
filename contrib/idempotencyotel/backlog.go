package idempotencyotel

import (
	"errors"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
)

// backlogGauges reports a doctor.Backlog. Alert rules depend on the names, units and labels of its instruments.
type backlogGauges struct {
	settings settings
	sources  *sourceLabels

	failuresReadable metric.Int64ObservableGauge
	failures         metric.Int64ObservableGauge
	oldestFailure    metric.Int64ObservableGauge

	inboxReadable metric.Int64ObservableGauge
	pending       metric.Int64ObservableGauge
	retrying      metric.Int64ObservableGauge
	oldestPending metric.Int64ObservableGauge
	lag           metric.Int64ObservableGauge
	dead          metric.Int64ObservableGauge
	oldestDead    metric.Int64ObservableGauge
}

func newBacklogGauges(meter metric.Meter, s settings, listed map[string]idempotency.SourceConfig) (*backlogGauges, error) {
	var errs []error
	gauge := func(name, unit, description string) metric.Int64ObservableGauge {
		created, err := meter.Int64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(description))
		errs = append(errs, err)
		return created
	}
	gauges := &backlogGauges{
		settings: s,
		sources:  newSourceLabels(listed),

		failuresReadable: gauge("idempotency.failures.readable", "", "1 if the failures table can be read, and 0 if its figures are unknown."),
		failures:         gauge("idempotency.unresolved.failures", "", "Events that failed outside the inbox, and have not been processed since."),
		oldestFailure:    gauge("idempotency.oldest.failure", "s", "Time since the first failed delivery of the oldest unresolved failure."),

		inboxReadable: gauge("idempotency.inbox.readable", "", "1 if the inbox table can be read, and 0 if its figures are unknown."),
		pending:       gauge("idempotency.pending.messages", "", "Messages of the inbox that are running, due, or waiting for a retry."),
		retrying:      gauge("idempotency.retrying.messages", "", "Pending messages that have failed before."),
		oldestPending: gauge("idempotency.oldest.pending", "s", "Time since the oldest pending message was received."),
		lag:           gauge("idempotency.inbox.lag", "s", "Longest time that a message has been due without a worker starting it."),
		dead:          gauge("idempotency.dead_letters", "", "Messages of the inbox that are no longer retried."),
		oldestDead:    gauge("idempotency.oldest.dead_letter", "s", "Time since the last attempt of the oldest dead letter."),
	}
	return gauges, errors.Join(errs...)
}

func (g *backlogGauges) instruments() []metric.Observable {
	return []metric.Observable{
		g.failuresReadable, g.failures, g.oldestFailure,
		g.inboxReadable, g.pending, g.retrying, g.oldestPending, g.lag, g.dead, g.oldestDead,
	}
}

// observe omits the figures of a table that is absent or unreadable, instead of reporting them as zero.
func (g *backlogGauges) observe(observer metric.Observer, backlog doctor.Backlog) {
	g.observeState(observer, g.failuresReadable, backlog.FailuresTable.State)
	g.observeState(observer, g.inboxReadable, backlog.InboxTable.State)
	for label, source := range g.byLabel(backlog.Sources) {
		labels := g.settings.labels(attribute.String("source", label))
		if backlog.FailuresTable.State == doctor.TableReadable {
			observer.ObserveInt64(g.failures, source.Failures, labels)
			observer.ObserveInt64(g.oldestFailure, seconds(source.OldestFailure), labels)
		}
		if backlog.InboxTable.State == doctor.TableReadable {
			observer.ObserveInt64(g.pending, source.Pending, labels)
			observer.ObserveInt64(g.retrying, source.Retrying, labels)
			observer.ObserveInt64(g.oldestPending, seconds(source.OldestPending), labels)
			observer.ObserveInt64(g.lag, seconds(source.Overdue), labels)
			observer.ObserveInt64(g.dead, source.Dead, labels)
			observer.ObserveInt64(g.oldestDead, seconds(source.OldestDead), labels)
		}
	}
}

func (g *backlogGauges) observeState(observer metric.Observer, readable metric.Int64ObservableGauge, state doctor.TableState) {
	switch state {
	case doctor.TableReadable:
		observer.ObserveInt64(readable, 1, g.settings.labels())
	case doctor.TableUnreadable:
		observer.ObserveInt64(readable, 0, g.settings.labels())
	}
}

// byLabel combines the sources that share a label. It includes every label that has been reported before, with zeros if
// its source has recovered: after a push, a backend would otherwise keep the last value of the series for minutes.
func (g *backlogGauges) byLabel(sources []doctor.SourceBacklog) map[string]doctor.SourceBacklog {
	combined := make(map[string]doctor.SourceBacklog)
	for _, label := range g.sources.all() {
		combined[label] = doctor.SourceBacklog{}
	}
	for _, source := range sources {
		label := g.sources.of(source.Source)
		combined[label] = combine(combined[label], source)
	}
	return combined
}

func combine(a, b doctor.SourceBacklog) doctor.SourceBacklog {
	return doctor.SourceBacklog{
		Failures:      a.Failures + b.Failures,
		Pending:       a.Pending + b.Pending,
		Retrying:      a.Retrying + b.Retrying,
		Dead:          a.Dead + b.Dead,
		OldestFailure: max(a.OldestFailure, b.OldestFailure),
		OldestPending: max(a.OldestPending, b.OldestPending),
		OldestDead:    max(a.OldestDead, b.OldestDead),
		Overdue:       max(a.Overdue, b.Overdue),
	}
}

func seconds(duration time.Duration) int64 { return int64(duration / time.Second) }
