package webui

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// pageSize is the number of results on a page.
	pageSize = 50

	// recentFailures is the number of failures shown above the newest events.
	recentFailures = 5
)

// tone is the CSS class that colors a result.
type tone string

const (
	toneGood     tone = "good"
	toneBad      tone = "bad"
	toneInFlight tone = "held"
	toneFailure  tone = "why"
)

// row is an event in a list of results.
type row struct {
	store.Key

	// At is the time of the claim or of the last failure. It is zero for an event in flight.
	At time.Time

	// Summary is the response, or the reason for the failure.
	Summary string
	Tone    tone

	// Times is the number of failed deliveries.
	Times int64
}

// Link returns the URL of the event's own page.
func (r row) Link() string {
	return "?" + url.Values{"source": {r.Source}, "event": {r.EventID}}.Encode()
}

// search lists the keys and failures that match a filter. The first page always includes failures, because most
// support requests are about them.
func (p *page) search(ctx context.Context, filter store.Filter) error {
	if !p.FailedOnly {
		if err := p.listKeys(ctx, filter); err != nil {
			return err
		}
	}
	isFirstPage := filter.Before.IsZero()
	noCommittedMatch := p.ID != "" && len(p.Events) == 0
	if isFirstPage && noCommittedMatch {
		if err := p.listInFlight(ctx); err != nil {
			return err
		}
	}
	switch {
	case p.FailedOnly:
		return p.listFailurePage(ctx, filter)
	case isFirstPage:
		return p.listFailuresAboveKeys(ctx, filter)
	}
	return nil
}

func (p *page) listKeys(ctx context.Context, filter store.Filter) error {
	found, err := p.admin.ListKeys(ctx, filter)
	if err != nil {
		return err
	}
	for _, key := range found.Keys {
		p.Events = append(p.Events, keyRow(key))
	}
	p.SearchedBackTo = found.SearchedBackTo
	switch {
	case len(p.Events) == filter.Limit:
		p.OlderURL = p.urlBefore(cursorAfter(p.Events))
	case !found.SearchedBackTo.IsZero():
		p.OlderURL = p.urlBefore(store.Cursor{Time: found.SearchedBackTo})
	}
	return nil
}

// listInFlight adds the events with exactly the requested ID that a delivery is processing.
func (p *page) listInFlight(ctx context.Context) error {
	sources, err := p.admin.SourcesInFlight(ctx, p.ID, p.Sources)
	if err != nil {
		return err
	}
	for _, source := range sources {
		if p.Source == "" || p.Source == source {
			key := store.Key{Source: source, EventID: p.ID}
			p.Events = append(p.Events, row{Key: key, Summary: "in flight", Tone: toneInFlight})
		}
	}
	return nil
}

// listFailurePage lists one page of failures, with a link to the next.
func (p *page) listFailurePage(ctx context.Context, filter store.Filter) error {
	failures, err := p.admin.ListFailures(ctx, filter)
	if err != nil {
		return err
	}
	p.Failures = failureRows(failures)
	if len(p.Failures) == filter.Limit {
		p.OlderURL = p.urlBefore(cursorAfter(p.Failures))
	}
	return nil
}

// listFailuresAboveKeys lists the failures that accompany a list of keys, which works without a failures table.
func (p *page) listFailuresAboveKeys(ctx context.Context, filter store.Filter) error {
	if filter.EventID == "" {
		filter.Limit = recentFailures
	}
	failures, err := p.admin.ListFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil
	}
	if err != nil {
		return err
	}
	p.Failures = failureRows(failures)
	return nil
}

func keyRow(key store.KeySummary) row {
	r := row{Key: key.Key, At: key.ClaimedAt}
	r.Summary, r.Tone = describeStatus(key.Complete, key.Status)
	startsWithASCII := len(key.BodyPrefix) > 0 && key.BodyPrefix[0] < utf8.RuneSelf
	if startsWithASCII {
		r.Summary += " " + strings.ToValidUTF8(string(key.BodyPrefix), "")
	}
	return r
}

func failureRows(failures []store.Failure) []row {
	var rows []row
	for _, f := range failures {
		rows = append(rows, row{Key: f.Key, At: f.Last, Summary: f.Reason, Tone: toneFailure, Times: f.Times})
	}
	return rows
}

// describeStatus returns the text and the tone for a key's response status.
func describeStatus(complete bool, status *int16) (string, tone) {
	switch {
	case !complete:
		return "never answered", toneBad
	case status == nil:
		return "200", toneGood
	case *status >= http.StatusBadRequest:
		return humanize.Comma(int64(*status)), toneBad
	}
	return humanize.Comma(int64(*status)), toneGood
}
