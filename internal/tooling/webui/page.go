package webui

import (
	"context"
	"html/template"
	"maps"
	"net/url"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// page loads and holds the data of one request. The template reads its exported fields.
type page struct {
	db      *gorm.DB
	admin   store.Admin
	inspect InspectFunc

	Styles template.CSS
	Now    time.Time
	Table  string

	// Problem explains why the page could not be loaded.
	Problem string

	// HidesInFlight is set if the database cannot show that an event is in flight.
	HidesInFlight bool

	// These are the values of the search form.
	ID         string
	Source     string
	FailedOnly bool
	Sources    []string

	// These are the results of a search.
	Events   []row
	Failures []row

	// SearchedBackTo is where the search stopped. It is zero if the search covered all keys.
	SearchedBackTo time.Time

	// OlderURL links to the next page of results, if there is one.
	OlderURL string

	// Event is set instead of the results if the page shows a single event.
	Event *event

	// These are set on the start page. ReportProblem explains why Report is nil.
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
		return p.loadEvent(ctx, store.Key{Source: p.Source, EventID: trimmedParameter(query, "event")})
	}

	filter := store.Filter{Source: p.Source, EventID: p.ID, Before: parseCursor(query), Limit: pageSize}
	if err := p.search(ctx, filter); err != nil {
		return err
	}
	if !filter.Before.IsZero() {
		return nil
	}

	results := slices.Concat(p.Events, p.Failures)
	isOnlyMatch := p.ID != "" && len(results) == 1
	isStartPage := p.ID == "" && p.Source == "" && !p.FailedOnly
	switch {
	case isOnlyMatch:
		p.Events = nil
		p.Failures = nil
		p.OlderURL = ""
		return p.loadEvent(ctx, results[0].Key)
	case isStartPage:
		return p.loadOverview(ctx)
	}
	return nil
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
	p.ID = trimmedParameter(query, "id")
	p.Source = trimmedParameter(query, "source")
	p.FailedOnly = query.Has("failed")

	sources, err := p.admin.Sources(ctx)
	if err != nil {
		return err
	}
	sources = slices.AppendSeq(sources, maps.Keys(config.Sources))
	slices.Sort(sources)
	p.Sources = slices.Compact(sources)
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
		p.ReportProblem = "The table could not be examined: the log says why."
		p.db.Logger.Warn(ctx, "tickets: %v", err)
	}
	return nil
}
