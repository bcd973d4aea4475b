package idempotencyotel

import (
	"errors"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/gorm-idempotency/idempotency/doctor"
)

// oldestKeyGauges reports each doctor.OldestKey. Alert rules depend on the names, units and labels of its instruments.
type oldestKeyGauges struct {
	settings settings

	age     metric.Int64ObservableGauge
	horizon metric.Int64ObservableGauge
}

func newOldestKeyGauges(meter metric.Meter, s settings) (oldestKeyGauges, error) {
	age, ageErr := meter.Int64ObservableGauge("idempotency.oldest.key", metric.WithUnit("s"),
		metric.WithDescription("Time since the oldest key of a source was claimed, or 0 if it has no keys."))
	horizon, horizonErr := meter.Int64ObservableGauge("idempotency.retry.horizon", metric.WithUnit("s"),
		metric.WithDescription("How long the provider of a source keeps retrying."))
	return oldestKeyGauges{settings: s, age: age, horizon: horizon}, errors.Join(ageErr, horizonErr)
}

// observe omits an age that is unknown, instead of reporting it as zero. The sources are all in Config.Sources, so each
// has its own label.
func (g oldestKeyGauges) observe(observer metric.Observer, keys []doctor.OldestKey) {
	for _, key := range keys {
		labels := g.settings.labels(attribute.String("source", key.Source))
		observer.ObserveInt64(g.horizon, seconds(key.RetryHorizon), labels)
		if key.Problem == "" {
			observer.ObserveInt64(g.age, seconds(key.Age), labels)
		}
	}
}
