package webui

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/triage"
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
	if p.IsOlderPage {
		return p.listKeys(ctx, filter)
	}

	// A commit replaces a message or a failure with a key. In the other order, both reads could miss the event.
	if err := p.listMessages(ctx); err != nil {
		return err
	}
	if err := p.listFailures(ctx, filter); err != nil {
		return err
	}
	if err := p.listKeys(ctx, filter); err != nil {
		return err
	}
	if noCommittedMatch := p.ID != "" && len(p.Events.Rows) == 0; noCommittedMatch {
		return p.listInFlight(ctx)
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
		p.OlderURL = urlBefore(p.searchQuery(), cursorAfter(p.Events.Rows))
	case stoppedEarly:
		p.SearchedBackTo = found.SearchedBackTo
		p.OlderURL = urlBefore(p.searchQuery(), store.Cursor{Time: found.SearchedBackTo})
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

// listFailures lists the first failures, with a link to the rest. A missing failures table is not an error.
func (p *page) listFailures(ctx context.Context, filter store.Filter) error {
	failures, err := p.queryFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil
	}
	if err != nil {
		return err
	}
	var events []triage.Event
	for _, failure := range failures {
		events = append(events, triage.FailureEvent(failure))
	}
	p.Failures = newResults(p.eventRows(events), p.previewSize())
	if p.Failures.hasMore() {
		p.AllFailuresURL = p.searchFilter(failuresView).URL()
	}
	return nil
}

// listMessages lists the first dead letters and pending messages of a search. The overview counts them instead.
func (p *page) listMessages(ctx context.Context) error {
	if !p.HasInbox() || p.isOverview() {
		return nil
	}
	var found []triage.Event
	if p.ID != "" { // This uses the primary key, so it finds a full ID in an inbox of any size.
		var err error
		found, err = p.triage.FindMessages(ctx, store.Key{Source: p.Source, EventID: p.ID})
		if err != nil {
			return err
		}
	}
	limit := p.previewSize() + 1
	dead, err := p.triage.List(ctx, p.searchFilter(deadView).Selection, triage.Cursor{}, limit)
	if err != nil {
		return err
	}
	pending, err := p.triage.ListPending(ctx, p.searchFilter(pendingView).Selection, limit)
	if err != nil {
		return err
	}
	pending.Events = pending.Events[:min(len(pending.Events), limit)]
	for _, m := range slices.Concat(dead.Events, pending.Events) {
		isListed := slices.ContainsFunc(found, func(other triage.Event) bool { return other.Key == m.Key && other.BodyHash == m.BodyHash })
		if !isListed {
			found = append(found, m)
		}
	}
	p.SkippedMessages = dead.Partial || pending.Partial && len(pending.Events) < limit
	p.Messages = newResults(p.eventRows(found), p.previewSize())
	p.Messages.isLowerBound = p.SkippedMessages || len(dead.Events) == limit || len(pending.Events) == limit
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

// AllDeadURL and AllPendingURL link to the full lists of the messages that match the search.
func (p *page) AllDeadURL() string    { return p.searchFilter(deadView).URL() }
func (p *page) AllPendingURL() string { return p.searchFilter(pendingView).URL() }

// queryFailures returns the failures that match a filter. The unfiltered list was already read for the source menu.
func (p *page) queryFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	if filter == (store.Filter{Limit: queryLimit}) {
		return p.newestFailures, p.newestFailuresErr
	}
	return p.admin.ListFailures(ctx, filter)
}

// HasResults reports whether the search found any events, failures or messages.
func (p *page) HasResults() bool { return len(p.resultRows()) > 0 || p.KeyMatch != nil }

func (p *page) resultRows() []row {
	return slices.Concat(p.Events.Rows, p.Failures.Rows, p.Messages.Rows)
}

// onlyMatch returns the result of a search by ID, if all of its rows are about one event and it has found no ordering key.
func (p *page) onlyMatch() (store.Key, bool) {
	rows := slices.CompactFunc(p.resultRows(), func(a, b row) bool { return a.Key == b.Key })
	if p.ID == "" || p.IsOlderPage || p.KeyMatch != nil || len(rows) != 1 {
		return store.Key{}, false
	}
	return rows[0].Key, true
}
