package webui

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// pageSize is the number of results on a page.
	pageSize = 50

	// failurePreviewSize is the number of failures shown above the recent events.
	failurePreviewSize = 5
)

// search lists the keys and failures that match the form, starting at a cursor. The first page always includes
// failures, because most support requests are about them.
func (p *page) search(ctx context.Context, before store.Cursor) error {
	p.IsOlderPage = !before.IsZero()
	filter := store.Filter{Source: p.Source, EventID: p.ID, Before: before, Limit: queryLimit}
	if !p.FailedOnly {
		if err := p.listKeys(ctx, filter); err != nil {
			return err
		}
	}
	noCommittedMatch := p.ID != "" && len(p.Events.Rows) == 0
	if noCommittedMatch && !p.IsOlderPage {
		if err := p.listInFlight(ctx); err != nil {
			return err
		}
	}
	switch {
	case p.FailedOnly:
		return p.listFailurePage(ctx, filter)
	case !p.IsOlderPage:
		return p.listFailuresAboveKeys(ctx, filter)
	}
	return nil
}

func (p *page) listKeys(ctx context.Context, filter store.Filter) error {
	found, err := p.queryKeys(ctx, filter)
	if err != nil {
		return err
	}
	p.Events = newResults(keyRows(found.Keys), pageSize)
	p.Events.isContinuation = p.IsOlderPage
	stoppedEarly := !found.SearchedBackTo.IsZero()
	p.SkippedSources = p.sourcesTruncated && filter.Source == "" && filter.EventID != ""
	if stoppedEarly || p.SkippedSources {
		p.Events.isLowerBound = true
	}
	switch {
	case p.Events.hasMore():
		p.OlderURL = p.urlBefore(cursorAfter(p.Events.Rows))
	case stoppedEarly:
		p.SearchedBackTo = found.SearchedBackTo
		p.OlderURL = p.urlBefore(store.Cursor{Time: found.SearchedBackTo})
	}
	return nil
}

// queryKeys returns the keys that match a filter. Those after the first page are only counted, so they have no bodies.
func (p *page) queryKeys(ctx context.Context, filter store.Filter) (store.KeyPage, error) {
	shown := filter
	shown.Limit = pageSize
	first, err := p.admin.ListKeys(ctx, shown)
	if err != nil || len(first.Keys) < pageSize {
		return first, err
	}

	last := first.Keys[pageSize-1]
	counted := filter
	counted.Before = store.Cursor{Time: last.ClaimedAt, Key: last.Key}
	counted.Limit = filter.Limit - pageSize
	counted.OmitBodies = true
	rest, err := p.admin.ListKeys(ctx, counted)
	return store.KeyPage{Keys: slices.Concat(first.Keys, rest.Keys), SearchedBackTo: rest.SearchedBackTo}, err
}

// listInFlight adds the events that have exactly the requested ID and are being processed.
func (p *page) listInFlight(ctx context.Context) error {
	sources, err := p.admin.SourcesInFlight(ctx, p.ID, p.SourceOptions())
	if err != nil {
		return err
	}
	for _, source := range sources {
		if p.Source == "" || p.Source == source {
			key := store.Key{Source: source, EventID: p.ID}
			p.Events.Rows = append(p.Events.Rows, row{Key: key, Summary: "in flight", Tone: toneInFlight})
			p.Events.matches++
		}
	}
	return nil
}

// listFailurePage lists one page of failures, with a link to the next.
func (p *page) listFailurePage(ctx context.Context, filter store.Filter) error {
	failures, err := p.queryFailures(ctx, filter)
	if err != nil {
		return err
	}
	p.Failures = newResults(failureRows(failures), pageSize)
	p.Failures.isContinuation = p.IsOlderPage
	if p.Failures.hasMore() {
		p.OlderURL = p.urlBefore(cursorAfter(p.Failures.Rows))
	}
	return nil
}

// listFailuresAboveKeys lists the first failures, with a link to the rest. A missing failures table is not an error.
func (p *page) listFailuresAboveKeys(ctx context.Context, filter store.Filter) error {
	failures, err := p.queryFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil
	}
	if err != nil {
		return err
	}
	size := pageSize
	if filter.EventID == "" {
		size = failurePreviewSize
	}
	p.Failures = newResults(failureRows(failures), size)
	if p.Failures.hasMore() {
		query := p.formQuery()
		query.Set("failed", "")
		p.AllFailuresURL = "?" + query.Encode()
	}
	return nil
}

// queryFailures returns the failures that match a filter. The unfiltered list was already read for the source menu.
func (p *page) queryFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	if filter == (store.Filter{Limit: queryLimit}) {
		return p.newestFailures, p.newestFailuresErr
	}
	return p.admin.ListFailures(ctx, filter)
}

// HasResults reports whether the search found any events or failures.
func (p *page) HasResults() bool { return len(p.Events.Rows)+len(p.Failures.Rows) > 0 }

// onlyMatch returns the result of a search by ID, if there is exactly one.
func (p *page) onlyMatch() (store.Key, bool) {
	rows := slices.Concat(p.Events.Rows, p.Failures.Rows)
	if p.ID == "" || p.IsOlderPage || len(rows) != 1 {
		return store.Key{}, false
	}
	return rows[0].Key, true
}
