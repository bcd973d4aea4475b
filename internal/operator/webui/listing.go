package webui

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxGroups is the number of errors that a page lists.
const maxGroups = 20

// listing holds the data of a list of failures, dead letters or pending messages.
type listing struct {
	triage.Summary

	Rows []row

	// Count is the number of events that match the filter. If IsLowerBound is set, there may be more.
	Count        int64
	IsLowerBound bool

	// MayOmitFailing is set if the summary's Failing is a lower bound.
	MayOmitFailing bool

	// Groups replaces those of the summary. It is empty if errors are hidden.
	Groups groupList

	// StoppedEarly is set if the search for Rows stopped before it had filled the page or covered all events.
	StoppedEarly bool

	// Actions apply to everything that the filter matches.
	Actions []actionLink
}

// groupList is the largest groups of events that have the same error.
type groupList struct {
	Rows []groupRow

	// Omitted is the number of smaller groups.
	Omitted int64

	// TextOmitted is set if a failure was stored without the text of its error.
	TextOmitted bool
}

type groupRow struct {
	triage.Group

	URL     string
	Actions []actionLink
}

// loadListing loads one page of a view, and the groups of all of its pages.
func (p *page) loadListing(ctx context.Context, query url.Values) error {
	for _, name := range []string{orderingKeyParameter, "group"} {
		if isBlankField := slices.Equal(query[name], []string{""}); isBlankField {
			query.Del(name)
		}
	}
	if err := p.loadFilter(query); err != nil {
		return err
	}
	p.Filter.IDContains = p.ID // These fields of the form are often pasted with white space.
	p.Filter.ErrorContains = sanitize.Trim(p.Filter.ErrorContains)
	before := parseCursor(query)
	p.IsOlderPage = !before.IsZero()

	var l *listing
	var err error
	if p.Filter.View == pendingView {
		l, err = p.listPending(ctx, query)
	} else {
		l, err = p.listFailed(ctx, before)
	}
	if err != nil {
		return err
	}
	if l.Partial && p.Filter.isOnlyBySource() && p.Filter.View.InInbox() {
		if err := p.completeCount(ctx, l); err != nil {
			return err
		}
	}
	p.Listing = l
	if len(l.Rows) == 0 {
		return p.checkSource(ctx, query)
	}
	return nil
}

// completeCount takes the count of a long list from the backlog, which covers more messages than the groups do.
func (p *page) completeCount(ctx context.Context, l *listing) error {
	counted, err := p.triage.Backlog(ctx)
	if b := (&backlog{Backlog: counted}); err == nil && b.Counts(p.Filter.View) {
		count, isLowerBound := b.count(p.Filter.View, p.Source)
		l.Count = max(l.Count, count)
		l.IsLowerBound = isLowerBound
	}
	return err
}

// loadFilter parses the filter of a list or a confirmation, and checks that its events can be read.
func (p *page) loadFilter(query url.Values) error {
	var err error
	p.Filter, err = parseFilter(p.Filter.View, query)
	if err != nil {
		return err
	}
	if err := p.checkErrorAccess(p.Filter.Selection); err != nil {
		return err
	}
	if !p.Filter.View.InInbox() {
		return p.tables.Failures
	}
	return p.checkInbox()
}

// checkInbox returns an error unless the inbox can be read.
func (p *page) checkInbox() error {
	switch {
	case p.tables.LacksInbox():
		return &requestError{status: http.StatusNotFound, message: "This database has no inbox table, so it has no dead letters or pending messages."}
	case p.tables.Inbox != nil:
		return fmt.Errorf("%w: %w", errInboxUnreadable, p.tables.Inbox)
	}
	return nil
}

// listFailed lists one page of failures or dead letters, with a link to the next.
func (p *page) listFailed(ctx context.Context, before store.Cursor) (*listing, error) {
	summary, err := p.triage.Summarize(ctx, p.Filter.Selection)
	if err != nil {
		return nil, err
	}
	// The URL omits the hash of the payload, which would confirm a guess of it. A row could be skipped only if it has
	// the same event and the same microsecond as the previous one, and both link to the same page.
	found, err := p.triage.List(ctx, p.Filter.Selection, triage.Cursor{Time: before.Time, Key: before.Key}, pageSize)
	if err != nil {
		return nil, err
	}
	if !found.Next.IsZero() {
		p.OlderURL = urlBefore(p.Filter.query(), store.Cursor{Time: found.Next.Time, Key: found.Next.Key})
	}
	found.Events, err = p.exactFirst(found.Events, func(exact triage.Selection) (triage.Page, error) {
		return p.triage.List(ctx, exact, triage.Cursor{}, pageSize)
	})
	return p.newListing(found, summary), err
}

// listPending lists the messages that run first, with a link to all of them. Further pages would skip messages, because
// workers keep changing the order.
func (p *page) listPending(ctx context.Context, query url.Values) (*listing, error) {
	list := func(selection triage.Selection) (triage.Page, error) {
		return p.triage.ListPending(ctx, selection, pageSize)
	}
	found, err := list(p.Filter.Selection)
	if err != nil {
		return nil, err
	}
	found.Events, err = p.exactFirst(found.Events, list)
	if err != nil {
		return nil, err
	}
	summary := triage.SummaryOf(found.Events)
	summary.Partial = found.Partial
	l := p.newListing(found, summary)
	if len(l.Rows) > pageSize && !query.Has("all") {
		l.Rows = l.Rows[:pageSize]
		l.StoppedEarly = false
	}
	return l, nil
}

func (p *page) newListing(found triage.Page, summary triage.Summary) *listing {
	present := p.Filter
	if !summary.Partial && summary.Waiting == 0 {
		present.Kinds &^= triage.Waiting
	}
	return &listing{
		Summary:        summary,
		Rows:           p.eventRows(found.Events),
		StoppedEarly:   found.Partial,
		Count:          max(summary.Total(), int64(len(found.Events))), // An older page can reach beyond the summary.
		IsLowerBound:   summary.Partial,
		MayOmitFailing: found.MayOmitFailing,
		Groups:         p.newGroupList(summary),
		Actions:        p.actionLinks(present),
	}
}

// HeldBack returns the size of that group. Unlike Held, that includes the messages whose holds are due for renewal.
func (l *listing) HeldBack() int64 {
	for _, group := range l.Summary.Groups {
		if group.ID == triage.HeldGroup {
			return group.Count
		}
	}
	return 0
}

// newGroupList returns no groups if the errors are hidden.
func (p *page) newGroupList(summary triage.Summary) groupList {
	if p.HidesErrors() {
		return groupList{}
	}
	shown := summary.Groups[:min(len(summary.Groups), maxGroups)]
	list := groupList{Omitted: int64(len(summary.Groups) - len(shown))}
	for _, group := range shown {
		narrowed := p.Filter.WithGroup(group.ID)
		if !summary.Partial {
			narrowed.Kinds = group.Kinds
		}
		list.Rows = append(list.Rows, groupRow{Group: group, URL: narrowed.URL(), Actions: p.actionLinks(narrowed)})
		list.TextOmitted = list.TextOmitted || group.TextOmitted
	}
	return list
}

// HidesErrors reports whether the errors of the current view are hidden. Those of failures never are: the application
// decides what they contain.
func (p *page) HidesErrors() bool { return p.Filter.View.InInbox() && !p.Errors.Enabled }

// HasOrderingKeyField reports whether the form of a list has that filter. Most applications have no ordering keys.
func (p *page) HasOrderingKeyField() bool {
	return p.Filter.OrderingKey != "" || p.Listing != nil && p.Listing.Ordered > 0
}

// SourceNames describes the sources of a group.
func (g groupRow) SourceNames() string {
	const maxNames = 3
	var names []string
	for _, source := range g.Sources[:min(len(g.Sources), maxNames)] {
		names = append(names, sanitize.Name(source))
	}
	if len(g.Sources) > maxNames {
		return strings.Join(names, ", ") + " and others"
	}
	return strings.Join(names, ", ")
}
