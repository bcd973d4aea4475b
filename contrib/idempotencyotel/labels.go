package idempotencyotel

import (
	"fmt"
	"maps"
	"slices"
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

// sourceLabels limits the number of values of the label "source".
type sourceLabels struct {
	listed map[string]idempotency.SourceConfig

	mu       sync.Mutex
	unlisted map[string]bool

	reportOverflow func()
}

func newSourceLabels(listed map[string]idempotency.SourceConfig) *sourceLabels {
	reportOverflow := func() {
		otel.Handle(fmt.Errorf("idempotencyotel: more than %d sources are in use, so metrics report further ones as %s; "+
			"list a source in Config.Sources to give it its own label", maxUnlistedSources, other))
	}
	return &sourceLabels{listed: maps.Clone(listed), unlisted: make(map[string]bool), reportOverflow: sync.OnceFunc(reportOverflow)}
}

// of returns the label of a source: a copy of its name, or other.
func (s *sourceLabels) of(source string) string {
	if source == other || !utf8.ValidString(source) { // Exporters reject invalid UTF-8.
		return other
	}
	source = strings.Clone(source) // It may be part of a larger buffer, or of one that a server reuses.
	if !s.admit(source) {
		s.reportOverflow()
		return other
	}
	return source
}

// admit reports whether a source has its own label, and gives it one if there is room.
func (s *sourceLabels) admit(source string) bool {
	if _, isListed := s.listed[source]; isListed {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.unlisted) < maxUnlistedSources {
		s.unlisted[source] = true
	}
	return s.unlisted[source]
}

// all returns every label that is in use: other, the listed sources, and the sources that have been admitted.
func (s *sourceLabels) all() []string {
	labels := slices.AppendSeq([]string{other}, maps.Keys(s.listed))
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.AppendSeq(labels, maps.Keys(s.unlisted))
}

// deliveryLabels builds the labels of deliveries.
type deliveryLabels struct {
	settings settings
	sources  *sourceLabels

	// cache maps a series to its []metric.RecordOption. It has only the sources that have their own label, and other.
	cache sync.Map
}

type series struct {
	source  string
	outcome idempotency.Kind
}

func newDeliveryLabels(s settings, sources map[string]idempotency.SourceConfig) *deliveryLabels {
	return &deliveryLabels{settings: s, sources: newSourceLabels(sources)}
}

// of returns the labels of a delivery.
func (d *deliveryLabels) of(source string, outcome idempotency.Kind) []metric.RecordOption {
	if cached, found := d.cache.Load(series{source: source, outcome: outcome}); found {
		return cached.([]metric.RecordOption)
	}
	label := d.sources.of(source)
	if label != source {
		return d.of(label, outcome)
	}
	labels := []metric.RecordOption{d.settings.labels(attribute.String("source", label), attribute.String("outcome", string(outcome)))}
	d.cache.Store(series{source: label, outcome: outcome}, labels)
	return labels
}
