package idempotencyotel

import (
	"fmt"
	"maps"
	"strings"
	"sync"
	"unicode/utf8"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/gorm-idempotency/idempotency"
)

// maxUnlistedSources is how many sources that are not in Config.Sources get their own label. An application may derive
// its sources from tenants, and each label value costs memory and time series for as long as the process runs.
const maxUnlistedSources = 100

// deliveryLabels builds the labels of deliveries, and limits the number of their values.
type deliveryLabels struct {
	settings settings
	listed   map[string]idempotency.SourceConfig

	// cache maps a series to its []metric.RecordOption. It has only the sources that have their own label, and other.
	cache sync.Map

	mu       sync.Mutex
	unlisted map[string]bool

	reportOverflow func()
}

type series struct {
	source  string
	outcome idempotency.Kind
}

func newDeliveryLabels(s settings, sources map[string]idempotency.SourceConfig) *deliveryLabels {
	reportOverflow := func() {
		otel.Handle(fmt.Errorf("idempotencyotel: more than %d sources are in use, so metrics report further ones as %s; "+
			"list a source in Config.Sources to give it its own label", maxUnlistedSources, other))
	}
	return &deliveryLabels{
		settings:       s,
		listed:         maps.Clone(sources),
		unlisted:       make(map[string]bool),
		reportOverflow: sync.OnceFunc(reportOverflow),
	}
}

// of returns the labels of a delivery.
func (d *deliveryLabels) of(source string, outcome idempotency.Kind) []metric.RecordOption {
	if cached, found := d.cache.Load(series{source: source, outcome: outcome}); found {
		return cached.([]metric.RecordOption)
	}
	if !utf8.ValidString(source) { // Exporters reject it. Only a Refused observation can have one.
		return d.of(other, outcome)
	}
	source = strings.Clone(source) // It may be part of a larger buffer, or of one that a server reuses.
	if source != other && !d.admit(source) {
		d.reportOverflow()
		return d.of(other, outcome)
	}
	labels := []metric.RecordOption{d.settings.labels(attribute.String("source", source), attribute.String("outcome", string(outcome)))}
	d.cache.Store(series{source: source, outcome: outcome}, labels)
	return labels
}

// admit reports whether a source has its own label, and gives it one if there is room.
func (d *deliveryLabels) admit(source string) bool {
	if _, isListed := d.listed[source]; isListed {
		return true
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.unlisted) < maxUnlistedSources {
		d.unlisted[source] = true
	}
	return d.unlisted[source]
}
