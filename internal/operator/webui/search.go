package webui

import (
	"context"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// pageSize is the number of results on a page.
	pageSize = 50

	// sourcePreviewSize is the number of failures, and of messages, shown above the recent events.
	sourcePreviewSize = 5
)

// search lists the keys that match the form, starting at a cursor. The first page also has failures and messages,
// because most support requests are about them.
func (p *page) search(ctx context.Context, before store.Cursor) error {
	p.IsOlderPage = !before.IsZero()
	filter := store.Filter{Source: p.Source, EventID: p.ID, Before: before, Limit: queryLimit}
	if p.ID != "" {
		exact, err := p.exactRows(ctx, p.ID)
		if err != nil {
			return err
		}
		p.Exact = exact
	}
	if p.IsOlderPage {
		err := p.listKeys(ctx, filter)
		p.Exact = nil // The first page has shown them.
		return err
	}

	// A commit replaces a message or a failure with a key. In the other order, both reads could miss the event.
	if err := p.listMessages(ctx); err != nil {
		return err
	}
	if err := p.listFailures(ctx, filter); err != nil {
		return err
	}
	return p.listKeys(ctx, filter)
}

func (p *page) listKeys(ctx context.Context, filter store.Filter) error {
	shown, rest, err := p.queryKeys(ctx, filter)
	if err != nil {
		return err
	}
	rows := p.withoutExact(keyRows(shown.Keys))
	p.Events = newResults(slices.Concat(rows, p.withoutExact(keyRows(rest.Keys))), len(rows))
	p.Events.isContinuation = p.IsOlderPage
	if len(shown.Searched()) < pageSize {
		p.SearchedBackTo = shown.SearchedBackTo
	}
	if p.Events.HasMore() || !rest.SearchedBackTo.IsZero() {
		p.OlderURL = urlBefore(p.searchQuery(), cursorAfter(shown.Keys))
	}
	p.SkippedSources = p.sourcesTruncated && filter.Source == "" && filter.EventID != ""
	if !p.SearchedBackTo.IsZero() || !rest.SearchedBackTo.IsZero() || p.SkippedSources {
		p.Events.isLowerBound = true
	}
	return nil
}

// queryKeys returns the first page of the keys that match a filter. The rest are only counted, so they have no bodies.
func (p *page) queryKeys(ctx context.Context, filter store.Filter) (shown, rest store.KeyPage, err error) {
	first := filter
	first.Limit = pageSize
	shown, err = p.triage.Admin.ListKeys(ctx, first)
	if err != nil || len(shown.Keys) < pageSize {
		return shown, store.KeyPage{}, err
	}

	filter.Before = cursorAfter(shown.Keys)
	filter.Limit -= pageSize
	filter.OmitBodies = true
	rest, err = p.triage.Admin.ListKeys(ctx, filter)
	return shown, rest, err
}

// ContinueURL returns the URL that continues the search at SearchedBackTo.
func (p *page) ContinueURL() string {
	return urlBefore(p.searchQuery(), store.Cursor{Time: p.SearchedBackTo})
}

// listFailures lists the first failures of a search.
func (p *page) listFailures(ctx context.Context, filter store.Filter) error {
	failures, err := p.triage.SearchFailures(ctx, filter)
	if err != nil {
		return err
	}
	p.Failures = newResults(p.withoutExact(p.eventRows(failures)), p.previewSize())
	p.Failures.isLowerBound = len(failures) == queryLimit
	return nil
}

// listMessages lists the first dead letters and pending messages of a search. The overview counts them instead.
func (p *page) listMessages(ctx context.Context) error {
	if !p.HasInbox() || p.isOverview() {
		return nil
	}
	var found []triage.Event
	if p.ID != "" { // This uses the primary key, so it finds a provider's ID in an inbox of any size.
		var err error
		found, err = p.triage.FindMessages(ctx, store.Key{Source: p.Source, EventID: p.ID})
		if err != nil {
			return err
		}
	}
	dead, err := p.triage.List(ctx, p.searchFilter(deadView).Selection, triage.Cursor{}, queryLimit)
	if err != nil {
		return err
	}
	pending, err := p.triage.ListPending(ctx, p.searchFilter(pendingView).Selection, queryLimit)
	if err != nil {
		return err
	}
	listed := slices.Concat(dead.Events, pending.Events[:min(len(pending.Events), queryLimit)])
	isCapped := len(listed) >= queryLimit
	listed = slices.DeleteFunc(listed, func(m triage.Event) bool { return slices.ContainsFunc(found, m.IsSame) })
	p.SkippedMessages = !isCapped && (dead.Partial || pending.Partial)
	p.Messages = newResults(p.withoutExact(p.eventRows(slices.Concat(found, listed))), p.previewSize())
	p.Messages.isLowerBound = isCapped || p.SkippedMessages
	return nil
}

// previewSize returns the number of failures, and of messages, that are shown above the keys.
func (p *page) previewSize() int {
	if p.ID == "" {
		return sourcePreviewSize
	}
	return pageSize
}

// searchFilter returns the filter that repeats the search in a view.
func (p *page) searchFilter(v *view) filter {
	f := newFilter(v, store.Key{Source: p.Source})
	f.IDContains = p.ID
	return f
}

// AllFailuresURL, AllDeadURL and AllPendingURL link to the full lists of the events that match the search.
func (p *page) AllFailuresURL() string { return p.searchFilter(failuresView).URL() }
func (p *page) AllDeadURL() string     { return p.searchFilter(deadView).URL() }
func (p *page) AllPendingURL() string  { return p.searchFilter(pendingView).URL() }

// HasResults reports whether the search found any events, failures or messages.
func (p *page) HasResults() bool {
	return len(p.Exact) > 0 || p.HasPartialMatches() || p.KeyMatch != nil
}

// HasPartialMatches reports whether the search found any of those whose ID is not exactly its text.
func (p *page) HasPartialMatches() bool {
	return len(p.Events.Rows)+len(p.Failures.Rows)+len(p.Messages.Rows) > 0
}

// foundOnlyExactEvent reports whether all results are about one event, which has exactly the requested ID.
func (p *page) foundOnlyExactEvent() bool {
	isOneEvent := len(p.Exact) > 0 && p.Exact[0].Key == p.Exact[len(p.Exact)-1].Key
	return isOneEvent && !p.HasPartialMatches() && p.KeyMatch == nil
}
