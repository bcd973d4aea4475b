package webui

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// maxGroups is the number of errors that a page lists.
const maxGroups = 20

// listing holds the data of a list of failures, dead letters or pending messages.
type listing struct {
	Rows []row

	// Count is the number of events that match the filter. If IsLowerBound is set, there may be more.
	Count        int64
	IsLowerBound bool

	// Actionable is the number of events that the groups and the actions apply to. It can be a lower bound.
	Actionable int64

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

	// Partial is set if the groups cover only the events that a bounded search has read.
	Partial bool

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
	query.Set("source", p.Source)
	if err := p.loadFilter(query); err != nil {
		return err
	}
	p.Filter.IDContains = p.ID // These fields of the form are often pasted with white space.
	p.Filter.ErrorContains = sanitize.Trim(p.Filter.ErrorContains)
	before := parseCursor(query)
	p.IsOlderPage = !before.IsZero()

	// This completes the menu and the count. Failures do not need it, and the summary of waiting messages already counts them.
	if p.Filter.View == deadView {
		if err := p.countBacklog(ctx); err != nil {
			return err
		}
	}
	summary, err := p.triage.Summarize(ctx, p.Filter.Selection)
	if err != nil {
		return err
	}
	l := &listing{Actionable: summary.Total(), Groups: p.newGroupList(summary)}
	if summary.Total() > 0 || summary.Partial {
		l.Actions = p.actionLinks(p.Filter)
	}
	if p.Filter.View == pendingView {
		err = p.listPending(ctx, l)
	} else {
		err = p.listFailed(ctx, l, summary, before)
	}
	if err != nil {
		return err
	}
	if l.IsLowerBound && p.Filter.isOnlyBySource() && p.Backlog.Counts(p.Filter.View) {
		counted, isLowerBound := p.Backlog.count(p.Filter.View, p.Source)
		l.Count = max(l.Count, counted)
		l.IsLowerBound = isLowerBound
	}
	p.Listing = l
	if len(l.Rows) == 0 {
		return p.checkSource(ctx, query)
	}
	return nil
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
	switch {
	case !p.Filter.View.InInbox():
		return p.tables.Failures
	case errors.Is(p.tables.Inbox, store.ErrNoInbox):
		return &requestError{status: http.StatusNotFound, message: "This database has no inbox table, so it has no dead letters or pending messages."}
	case p.tables.Inbox != nil:
		return fmt.Errorf("%w: %w", errInboxUnreadable, p.tables.Inbox)
	}
	return nil
}

// listFailed lists one page of failures or dead letters, with a link to the next.
func (p *page) listFailed(ctx context.Context, l *listing, summary triage.Summary, before store.Cursor) error {
	// The URL omits the hash of the payload, which would confirm a guess of it. A row could be skipped only if it has
	// the same event and the same microsecond as the previous one, and both link to the same page.
	found, err := p.triage.List(ctx, p.Filter.Selection, triage.Cursor{Time: before.Time, Key: before.Key}, pageSize)
	if err != nil {
		return err
	}
	l.Rows = p.eventRows(found.Events)
	l.Count = summary.Total()
	l.IsLowerBound = summary.Partial
	l.StoppedEarly = found.Partial
	if !found.Next.IsZero() {
		p.OlderURL = urlBefore(p.Filter.query(), store.Cursor{Time: found.Next.Time, Key: found.Next.Key})
	}
	return nil
}

// listPending lists the messages that are due first. There is no next page, because workers keep changing the order.
func (p *page) listPending(ctx context.Context, l *listing) error {
	found, err := p.triage.ListPending(ctx, p.Filter.Selection, queryLimit)
	if err != nil {
		return err
	}
	var sources []string
	for _, m := range found.Events {
		sources = append(sources, m.Key.Source)
	}
	p.addSources(sources)

	matches := newResults(p.eventRows(found.Events), pageSize)
	l.Rows = matches.Rows
	l.Count = int64(matches.matches)
	l.IsLowerBound = matches.isLowerBound || found.Partial
	l.StoppedEarly = found.Partial
	return nil
}

// newGroupList returns no groups if the errors are hidden.
func (p *page) newGroupList(summary triage.Summary) groupList {
	if p.HidesErrors() {
		return groupList{}
	}
	shown := summary.Groups[:min(len(summary.Groups), maxGroups)]
	list := groupList{Omitted: int64(len(summary.Groups) - len(shown)), Partial: summary.Partial}
	for _, group := range shown {
		narrowed := p.Filter.WithGroup(group.ID)
		list.Rows = append(list.Rows, groupRow{Group: group, URL: narrowed.URL(), Actions: p.actionLinks(narrowed)})
		list.TextOmitted = list.TextOmitted || group.TextOmitted
	}
	return list
}

// HidesErrors reports whether the errors of the current view are hidden. Those of failures never are: the application
// decides what they contain.
func (p *page) HidesErrors() bool { return p.Filter.View.InInbox() && !p.Errors.Enabled }

// SourceNames describes the sources of a group.
func (g groupRow) SourceNames() string {
	const maxNames = 3
	if len(g.Sources) > maxNames {
		return strings.Join(g.Sources[:maxNames], ", ") + " and others"
	}
	return strings.Join(g.Sources, ", ")
}
