package webui

import (
	"context"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// maxSourceLinks is the number of sources that the notice about an unknown source lists.
const maxSourceLinks = 20

// unknownSource describes a requested source that has no keys, failures or messages, and is not configured.
type unknownSource struct {
	Name string

	// Similar is a known source whose name differs only in case or in the white space around it, or nil.
	Similar *sourceLink

	// Known has the first known sources, and Omitted is the number of the others.
	Known   []sourceLink
	Omitted int64

	AllSourcesURL string
}

// sourceLink repeats the current request for a different source.
type sourceLink struct {
	Name string
	URL  string
}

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

// checkSource sets UnknownSource if that explains why a request found nothing.
func (p *page) checkSource(ctx context.Context, query url.Values) error {
	followsAction := p.Result != nil // That may have deleted the source's last events.
	if p.Source == "" || followsAction || slices.Contains(p.sources, p.Source) {
		return nil
	}

	// The list of sources is bounded, so it does not prove that a source is unknown.
	inUse, err := p.triage.HasEvents(ctx, p.Source)
	if err == nil && !inUse {
		p.UnknownSource = newUnknownSource(p.Source, p.sources, query)
	}
	return err
}

func newUnknownSource(name string, known []string, query url.Values) *unknownSource {
	linkTo := func(source string) sourceLink {
		changed := maps.Clone(query)
		changed.Set("source", source)
		return sourceLink{Name: source, URL: "?" + changed.Encode()}
	}
	unknown := &unknownSource{Name: name, AllSourcesURL: linkTo("").URL}
	for _, source := range known {
		link := linkTo(source)
		if strings.EqualFold(sanitize.Trim(source), sanitize.Trim(name)) {
			unknown.Similar = &link
		}
		if len(unknown.Known) < maxSourceLinks {
			unknown.Known = append(unknown.Known, link)
		} else {
			unknown.Omitted++
		}
	}
	return unknown
}
