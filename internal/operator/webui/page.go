package webui

import (
	"context"
	"errors"
	"html/template"
	"net/url"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// page loads and holds the data of one request. The template reads its exported fields.
type page struct {
	Config

	db     *gorm.DB
	triage triage.Triage

	// tables is nil until the tables have been checked.
	tables *triage.Tables

	// sources has the known sources, in order.
	sources []string

	// sourcesTruncated is set if more sources may have keys than the store lists.
	sourcesTruncated bool

	Styles template.CSS
	Now    time.Time
	Table  string

	// Problem replaces the content of a page that could not be loaded.
	Problem *problem

	// Result is set on the page that follows an action.
	Result *actionResult

	// HidesInFlight is set if the database cannot show that an event is in flight.
	HidesInFlight bool

	// FailuresUnknown is set if the failures table is missing or cannot be read.
	FailuresUnknown bool

	// These are the values of the search form. Filter has a view only for a list or a confirmation.
	ID     string
	Source string
	Filter filter

	// TrimmedID is the text that was typed, if ID lacks its white space.
	TrimmedID string

	// SourceIdentifies is set if Source is part of the link to an event or an ordering key. The operator has not chosen
	// it, so it must not narrow the next search.
	SourceIdentifies bool

	// SourceIsEmpty is set if the requested source has no events. SimilarSource differs from it only in case or spaces.
	SourceIsEmpty    bool
	SimilarSource    string
	SimilarSourceURL string

	// These are the results of a search. Exact has the events with exactly its ID, and the others omit those.
	Exact    []row
	Events   results
	Failures results
	Messages results

	// KeyMatch is set if the text of the search is also the ordering key of some messages.
	KeyMatch *keyMessages

	// IsOlderPage is set on every page of results except the first.
	IsOlderPage bool

	// SearchedBackTo is set if the search for a partial ID stopped before it had filled the page or covered all keys.
	SearchedBackTo time.Time

	// SkippedSources is set if the search may not have covered every source.
	SkippedSources bool

	// SkippedMessages is set if the search for a partial ID has not covered the whole inbox.
	SkippedMessages bool

	// OlderURL links to the next page of results, if there is one.
	OlderURL string

	// One of these is set instead of the results if the page is not a search.
	Event        *event
	Listing      *listing
	Confirmation *confirmation
	KeyPage      *keyMessages

	// These are set on the overview page. ReportProblem explains why Report is nil, and ChartProblem why Chart is empty.
	Backlog       *backlog
	Chart         *chart
	FailureChart  *chart
	Report        *triage.Report
	ReportProblem string
	ChartProblem  string
}

// load runs the queries for the page that a URL specifies.
func (p *page) load(ctx context.Context, location *url.URL) error {
	query, queryErr := url.ParseQuery(location.RawQuery)
	p.Filter.View = viewOf(query)
	if p.Actions.Enabled { // This comes first, so that the result is shown even if the database has become unavailable.
		p.Result = parseActionResult(query, p.Now)
	}
	if err := p.loadForm(ctx, query); err != nil {
		return err
	}
	hasFilter := p.Filter.View != nil || query.Has(orderingKeyParameter)
	switch {
	case queryErr != nil && hasFilter: // A lost parameter would widen the filter.
		return badRequest("The URL is malformed.")
	case query.Has("confirm"):
		return p.loadConfirmation(ctx, query)
	case query.Has("event"):
		p.Filter.View = nil
		if p.Source != "" {
			p.SourceIdentifies = true
			return p.loadDetails(ctx, query)
		}
	case p.Filter.View != nil:
		return p.loadListing(ctx, query)
	case query.Has(orderingKeyParameter):
		p.SourceIdentifies = true
		return p.loadOrderingKey(ctx, query)
	}
	return p.loadResults(ctx, query)
}

// loadForm finds the plugin's table, and fills in the search form.
func (p *page) loadForm(ctx context.Context, query url.Values) error {
	config, err := idempotency.ConfigOf(p.db)
	if err != nil {
		return err
	}
	p.triage, err = triage.Of(p.db)
	if err != nil {
		return err
	}
	p.HidesInFlight = !p.triage.Admin.DetectsHolders()
	p.Table = config.Table
	typed := typedID(query)
	p.ID = sanitize.ParseName(sanitize.Trim(typed)) // An ID is often pasted, with white space or as a page displays it.
	p.Source = parameter(query, "source")

	if err := p.loadSources(ctx, config.Sources); err != nil {
		return err
	}
	tables, err := p.triage.Tables(ctx)
	if err != nil {
		return err
	}
	p.tables = &tables
	p.FailuresUnknown = errors.Is(tables.Failures, store.ErrFailuresInaccessible)
	return p.keepTypedSpace(ctx, typed)
}

// HasInbox reports whether the inbox table exists and can be read.
func (p *page) HasInbox() bool { return p.tables != nil && p.tables.Inbox == nil }

// InboxUnknown reports whether the inbox table exists, but cannot be read.
func (p *page) InboxUnknown() bool { return p.tables != nil && p.tables.HidesMessages() }

// InboxAdvice returns the fix if InboxUnknown is true.
func (p *page) InboxAdvice() string { return inboxAdvice(p.tables.Inbox) }

// Views returns the entries of the navigation.
func (p *page) Views() []*view {
	if p.HasInbox() {
		return views
	}
	return []*view{failuresView}
}

// TabURL returns the link to a view or, given nil, to all events. It keeps the source that the operator has chosen.
func (p *page) TabURL(v *view) string {
	query := url.Values{}
	if p.Source != "" && !p.SourceIdentifies && p.Filter.EventID == "" {
		query.Set("source", p.Source)
	}
	if v == nil {
		return "?" + query.Encode()
	}
	return strings.TrimSuffix("?"+v.Parameter+"&"+query.Encode(), "&")
}

// loadDetails loads exactly the event that the URL names.
func (p *page) loadDetails(ctx context.Context, query url.Values) error {
	err := p.loadEvent(ctx, store.Key{Source: p.Source, EventID: parameter(query, "event")})
	if err != nil || p.Event.Exists() {
		return err
	}
	return p.checkSource(ctx, query)
}

// loadResults runs the search. A single exact match is shown in detail, and a search without filters is the overview page.
func (p *page) loadResults(ctx context.Context, query url.Values) error {
	if err := p.search(ctx, parseCursor(query)); err != nil {
		return err
	}
	if err := p.searchOrderingKey(ctx, query.Get("id")); err != nil {
		return err
	}
	switch {
	case p.foundOnlyExactEvent():
		return p.loadEvent(ctx, p.Exact[0].Key)
	case p.isOverview():
		return p.loadOverview(ctx)
	case !p.HasResults():
		return p.checkSource(ctx, query)
	}
	return nil
}

func (p *page) isOverview() bool { return p.ID == "" && p.Source == "" && !p.IsOlderPage }

// loadOverview loads the charts and the health report, which has the backlog. The page is still useful without the report.
func (p *page) loadOverview(ctx context.Context) error {
	counts, err := p.triage.Admin.CountByHour(ctx)
	if err != nil { // A large burst can make the query time out, just when the findings are needed.
		counts = store.HourlyCounts{}
		p.ChartProblem = "The processed events could not be counted. See the server log for details."
		logline.Warnf(ctx, p.db.Logger, "idempotency web UI: chart: %v", err)
	}
	p.Chart = newChart(counts, p.Now)

	var series []hourlySeries
	for _, v := range []*view{deadView, failuresView} {
		if p.tables.Kinds()&v.kind == 0 {
			continue
		}
		hours, err := p.triage.CountByHour(ctx, v.kind, "", firstHour(p.Now))
		if err != nil {
			return err
		}
		series = append(series, hourlySeries{view: v, counts: hours})
	}
	p.FailureChart = newFailureChart(series, p.Now)

	p.Report, err = p.triage.Inspect(ctx)
	if err != nil {
		p.ReportProblem = "The health check could not run, so the numbers of unprocessed events are unknown. See the server log for details."
		logline.Warnf(ctx, p.db.Logger, "idempotency web UI: health check: %v", err)
		return nil
	}
	p.Backlog = &backlog{Backlog: p.Report.Backlog}
	if dead, _ := p.Backlog.count(deadView, ""); dead > 0 {
		p.Backlog.cancelled, err = p.triage.CountCancelled(ctx)
	}
	if err != nil { // The other counts are still right.
		logline.Warnf(ctx, p.db.Logger, "idempotency web UI: count the cancelled messages: %v", err)
	}
	return nil
}
