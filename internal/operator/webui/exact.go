package webui

import (
	"context"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// keepTypedSpace restores the white space around the requested ID, if an event has exactly the text that was typed.
func (p *page) keepTypedSpace(ctx context.Context, typed string) error {
	if typed == sanitize.Trim(typed) {
		return nil
	}
	rows, err := p.exactRows(ctx, typed)
	if len(rows) > 0 {
		p.ID = typed
	} else if p.ID != "" {
		p.TrimmedID = typed
	}
	return err
}

// exactRows lists the events that have exactly an ID, whatever their state and age.
func (p *page) exactRows(ctx context.Context, id string) ([]row, error) {
	sources, err := p.sourcesOfID(ctx, id)
	if err != nil {
		return nil, err
	}
	var rows []row
	for _, source := range sources[:min(len(sources), pageSize)] { // Any others remain among the partial matches.
		record, err := p.triage.Load(ctx, store.Key{Source: source, EventID: id})
		if err != nil {
			return nil, err
		}
		rows = append(rows, p.recordRows(record)...)
	}
	return rows, nil
}

// sourcesOfID returns the sources in which an ID may exist. See Triage.Load for the order of the queries.
func (p *page) sourcesOfID(ctx context.Context, id string) ([]string, error) {
	if p.Source != "" {
		return []string{p.Source}, nil
	}
	messages, err := p.triage.FindMessages(ctx, store.Key{EventID: id})
	if err != nil {
		return nil, err
	}
	failures, err := p.triage.FindFailures(ctx, store.Key{EventID: id})
	if err != nil {
		return nil, err
	}
	sources, err := p.triage.Admin.SourcesOf(ctx, id, p.sources)
	for _, unresolved := range slices.Concat(messages, failures) {
		if unresolved.Key.EventID == id {
			sources = append(sources, unresolved.Key.Source)
		}
	}
	slices.Sort(sources)
	return slices.Compact(sources), err
}

// recordRows returns a row for an event's key, and one for each of its messages and its failure.
func (p *page) recordRows(record triage.Record) []row {
	var rows []row
	switch {
	case record.Holder != nil:
		rows = append(rows, row{Key: record.Key, State: "in flight", Tone: toneInFlight})
	case record.IsIncomplete():
		rows = append(rows, row{Key: record.Key, At: record.Row.ClaimedAt, State: "incomplete", Tone: toneBad})
	case record.IsSettled():
		rows = append(rows, row{Key: record.Key, At: record.Row.ClaimedAt, State: "settled", Tone: toneGood})
	case record.IsCommitted():
		status, tone := describeStatus(true, record.Row.Status)
		rows = append(rows, row{Key: record.Key, At: record.Row.ClaimedAt, State: "processed", Tone: tone, Summary: status})
	}
	return append(rows, p.eventRows(record.Unresolved())...)
}

// withoutExact removes the events that are in p.Exact.
func (p *page) withoutExact(rows []row) []row {
	return slices.DeleteFunc(rows, func(r row) bool {
		return slices.ContainsFunc(p.Exact, func(exact row) bool { return exact.Key == r.Key })
	})
}

// exactFirst moves the events whose whole ID is the text of the filter to the top of a list's first page. list is the query
// that has found the events.
func (p *page) exactFirst(events []triage.Event, list func(triage.Selection) (triage.Page, error)) ([]triage.Event, error) {
	selection := p.Filter.Selection
	if selection.IDContains == "" {
		return events, nil
	}
	selection.EventID = selection.IDContains
	exact, err := list(selection)
	events = slices.DeleteFunc(events, func(e triage.Event) bool { return slices.ContainsFunc(exact.Events, e.IsSame) })
	if p.IsOlderPage {
		return events, err
	}
	return slices.Concat(exact.Events, events), err
}
