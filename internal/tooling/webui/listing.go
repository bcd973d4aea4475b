package webui

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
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

	// Failing is the number of pending messages that have failed. It is a lower bound if MayOmitFailing is set.
	Failing        int64
	MayOmitFailing bool

	// Held is the number of messages that are held back. It is a lower bound if the groups are partial.
	Held int64

	hasOrderingKeys bool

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
	if isBlankField := slices.Equal(query[orderingKeyParameter], []string{""}); isBlankField {
		query.Del(orderingKeyParameter)
	}
	if err := p.loadFilter(query); err != nil {
		return err
	}
	p.Filter.IDContains = p.ID // These fields of the form are often pasted with white space.
	p.Filter.ErrorContains = sanitize.Trim(p.Filter.ErrorContains)
	before := parseCursor(query)
	p.IsOlderPage = !before.IsZero()

	if p.Filter.View.InInbox() { // This completes the menu and the count.
		if err := p.countBacklog(ctx); err != nil {
			return err
		}
	}
	var l *listing
	var err error
	if p.Filter.View == pendingView {
		l, err = p.listPending(ctx)
	} else {
		l, err = p.listFailed(ctx, before)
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
	return p.newListing(found, summary), nil
}

// listPending lists the messages that run first. There is no next page, because workers keep changing the order.
func (p *page) listPending(ctx context.Context) (*listing, error) {
	found, err := p.triage.ListPending(ctx, p.Filter.selection(), pageSize)
	if err != nil {
		return nil, err
	}
	summary := triage.SummaryOf(found.Events)
	summary.Partial = found.Partial
	if len(found.Events) >= pageSize {
		found.Events = found.Events[:pageSize]
		found.Partial = false
	}
	return p.newListing(found, summary), nil
}

func (p *page) newListing(found triage.Page, summary triage.Summary) *listing {
	present := p.Filter
	if !summary.Partial && summary.Waiting == 0 {
		present.Kinds &^= triage.Waiting
	}
	return &listing{
		Rows:           p.eventRows(found.Events),
		StoppedEarly:   found.Partial,
		Count:          summary.Total(),
		IsLowerBound:   summary.Partial,
		Failing:        summary.Failing,
		Held:           countHeld(summary),
		MayOmitFailing: found.MayOmitFailing,
		Groups:         p.newGroupList(summary),
		Actions:        p.actionLinks(present),

		hasOrderingKeys: summary.Ordered > 0,
	}
}

// countHeld returns the size of the group. Unlike summary.Held, that includes the messages whose holds are due for renewal.
func countHeld(summary triage.Summary) int64 {
	for _, group := range summary.Groups {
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
	list := groupList{Omitted: int64(len(summary.Groups) - len(shown)), Partial: summary.Partial}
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
	return p.Filter.OrderingKey != "" || p.Listing != nil && p.Listing.hasOrderingKeys
}

// SourceNames describes the sources of a group.
func (g groupRow) SourceNames() string {
	const maxNames = 3
	if len(g.Sources) > maxNames {
		return strings.Join(g.Sources[:maxNames], ", ") + " and others"
	}
	return strings.Join(g.Sources, ", ")
}
