package webui

import (
	"context"
	"html/template"
	"net/url"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// page loads and holds the data of one request. The template reads its exported fields.
type page struct {
	db      *gorm.DB
	admin   store.Admin
	inspect InspectFunc

	// sources has the known sources, in order.
	sources []string

	// sourcesTruncated is set if more sources may have keys than the store lists.
	sourcesTruncated bool

	// These are the result of the unfiltered query for failures.
	newestFailures    []store.Failure
	newestFailuresErr error

	Styles template.CSS
	Now    time.Time
	Table  string

	// Problem explains why the page could not be loaded.
	Problem string

	// HidesInFlight is set if the database cannot show that an event is in flight.
	HidesInFlight bool

	// FailuresUnknown is set if the failures table is missing or cannot be read.
	FailuresUnknown bool

	// These are the values of the search form.
	ID         string
	Source     string
	FailedOnly bool

	// UnknownSource is set if nothing was found because the requested source does not exist.
	UnknownSource *unknownSource

	// These are the results of a search.
	Events   results
	Failures results

	// IsOlderPage is set on every page of results except the first.
	IsOlderPage bool

	// SearchedBackTo is set if the search stopped before it had filled the page or covered all keys.
	SearchedBackTo time.Time

	// SkippedSources is set if the search may not have covered every source.
	SkippedSources bool

	// OlderURL links to the next page of results, if there is one.
	OlderURL string

	// AllFailuresURL links to the full list of failures, if the page shows only the first ones.
	AllFailuresURL string

	// Event is set instead of the results if the page shows a single event.
	Event *event

	// These are set on the overview page. ReportProblem explains why Report is nil.
	Chart         *chart
	Report        *doctor.Report
	ReportProblem string
}

// load runs the queries for the page that a URL specifies.
func (p *page) load(ctx context.Context, query url.Values) error {
	if err := p.loadForm(ctx, query); err != nil {
		return err
	}
	if query.Has("event") {
		if p.Source != "" {
			return p.loadDetails(ctx, query)
		}
		p.ID = sanitize.Trim(parameter(query, "event")) // An ID without a source does not identify a key.
	}
	return p.loadResults(ctx, query)
}

// loadForm finds the plugin's table, and fills in the search form.
func (p *page) loadForm(ctx context.Context, query url.Values) error {
	config, err := idempotency.ConfigOf(p.db)
	if err != nil {
		return err
	}
	target, err := inspection.TargetOf(p.db)
	if err != nil {
		return err
	}
	p.admin = target.Admin
	p.HidesInFlight = !p.admin.DetectsHolders()
	p.Table = config.Table
	p.ID = sanitize.Trim(parameter(query, "id"))
	p.FailedOnly = query.Has("failed")

	if err := p.loadSources(ctx, config.Sources); err != nil {
		return err
	}
	p.Source = parameter(query, "source")
	if !slices.Contains(p.sources, p.Source) {
		p.Source = sanitize.Trim(p.Source)
	}
	return nil
}

// loadDetails loads the event that the URL names. A stored ID may begin or end with a space, so the ID is trimmed only
// if it is not found as given.
func (p *page) loadDetails(ctx context.Context, query url.Values) error {
	id := parameter(query, "event")
	for _, candidate := range slices.Compact([]string{id, sanitize.Trim(id)}) {
		if err := p.loadEvent(ctx, store.Key{Source: p.Source, EventID: candidate}); err != nil {
			return err
		}
		if p.Event.found() {
			return nil
		}
	}
	return p.checkSource(ctx, query)
}

// loadResults runs the search. A single match is shown in detail, and a search without filters is the overview page.
func (p *page) loadResults(ctx context.Context, query url.Values) error {
	if err := p.search(ctx, parseCursor(query)); err != nil {
		return err
	}
	if key, ok := p.onlyMatch(); ok {
		p.Events = results{}
		p.Failures = results{}
		p.SearchedBackTo = time.Time{}
		p.OlderURL = ""
		return p.loadEvent(ctx, key)
	}
	isOverview := p.ID == "" && p.Source == "" && !p.FailedOnly && !p.IsOlderPage
	switch {
	case isOverview:
		return p.loadOverview(ctx)
	case !p.HasResults():
		return p.checkSource(ctx, query)
	}
	return nil
}

// loadOverview loads the chart and the health report. The page is still useful without the report.
func (p *page) loadOverview(ctx context.Context) error {
	counts, err := p.admin.CountByHour(ctx)
	if err != nil {
		return err
	}
	p.Chart = newChart(counts, p.Now)

	p.Report, err = p.inspect(ctx, p.db)
	if err != nil {
		p.ReportProblem = "The health check could not run. See the server log for details."
		p.db.Logger.Warn(ctx, "idempotency web UI: health check: %v", err)
	}
	return nil
}
