package webui

import (
	"context"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// loadSources collects the sources that are configured, or have keys, failures or messages.
func (p *page) loadSources(ctx context.Context, configured map[string]idempotency.SourceConfig) error {
	sources, err := p.triage.Admin.Sources(ctx)
	if err != nil {
		return err
	}
	p.sourcesTruncated = len(sources) == store.MaxSources
	sources = slices.AppendSeq(sources, maps.Keys(configured))
	sources = append(sources, p.triage.UnprocessedSources(ctx)...)
	slices.Sort(sources)
	p.sources = slices.Compact(sources)
	return nil
}

// SourceOptions returns the entries of the source menu. It includes the requested source, even if that is unknown.
func (p *page) SourceOptions() []string {
	position, known := slices.BinarySearch(p.sources, p.Source)
	if known || p.Source == "" {
		return p.sources
	}
	return slices.Insert(slices.Clone(p.sources), position, p.Source)
}

// checkSource sets SourceIsEmpty if that explains why a request found nothing. Nothing tells a mistyped name from a source
// whose last event is gone.
func (p *page) checkSource(ctx context.Context, query url.Values) error {
	followsAction := p.Result != nil // That may have deleted the source's last events.
	if p.Source == "" || followsAction || slices.Contains(p.sources, p.Source) {
		return nil
	}
	for _, source := range p.sources {
		if strings.EqualFold(sanitize.Trim(source), sanitize.Trim(p.Source)) {
			query.Set("source", source)
			p.SimilarSource = source
			p.SimilarSourceURL = "?" + query.Encode()
		}
	}

	// The list of sources is bounded, so it does not prove that a source is empty.
	inUse, err := p.triage.HasEvents(ctx, p.Source)
	p.SourceIsEmpty = err == nil && !inUse
	return err
}
