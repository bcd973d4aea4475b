package webui

import (
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxBacklogRows is the number of sources in the overview's table.
const maxBacklogRows = 50

// backlog has the numbers of unprocessed events of each source that has any.
type backlog struct {
	triage.Backlog

	cancelled triage.CancelledCounts
}

// backlogRow is a source in the overview's table.
type backlogRow struct {
	Source string
	Cells  []backlogCell
}

// backlogCell describes the events of one source in one view.
type backlogCell struct {
	URL     string
	Count   int64
	Oldest  time.Duration
	Failing int64
	Stalled bool
	View    *view

	// Cancelled is the number of dead letters that an operator has cancelled. More may be if MayOmitCancelled is set.
	Cancelled        int64
	CancelledURL     string
	MayOmitCancelled bool

	// IsLowerBound is set if the database has not counted all messages of the source.
	IsLowerBound bool
}

// Counts reports whether the numbers of a view are known.
func (b *backlog) Counts(v *view) bool { return b != nil && b.Tables.Kinds()&v.kind != 0 }

// count returns the number of events that a view has for a source or, given "", for all sources.
func (b *backlog) count(v *view, source string) (sum int64, isLowerBound bool) {
	for _, counts := range b.Sources {
		if source == "" || source == counts.Source {
			cell := b.newCell(v, counts)
			sum += cell.Count
			isLowerBound = isLowerBound || cell.IsLowerBound
		}
	}
	return sum, isLowerBound
}

// Rows returns the overview's table, with a column for each view.
func (b *backlog) Rows(columns []*view) []backlogRow {
	var rows []backlogRow
	for _, counts := range b.Sources[:min(len(b.Sources), maxBacklogRows)] {
		r := backlogRow{Source: counts.Source}
		for _, v := range columns {
			r.Cells = append(r.Cells, b.newCell(v, counts))
		}
		rows = append(rows, r)
	}
	return rows
}

// Omitted returns the number of sources that Rows omits.
func (b *backlog) Omitted() int64 { return int64(max(0, len(b.Sources)-maxBacklogRows)) }

func (b *backlog) newCell(v *view, counts triage.SourceBacklog) backlogCell {
	cell := backlogCell{View: v, URL: newFilter(v, store.Key{Source: counts.Source}).URL()}
	cell.IsLowerBound = counts.Capped && v.InInbox()
	switch v {
	case failuresView:
		cell.Count = counts.Failures
		cell.Oldest = counts.OldestFailure
	case deadView:
		cell.Count = counts.Dead
		cell.Oldest = counts.OldestDead
		cell.Cancelled = b.cancelled.BySource[counts.Source]
		cell.CancelledURL = newFilter(v, store.Key{Source: counts.Source}).CancelledURL()
		cell.MayOmitCancelled = b.cancelled.Partial
	case pendingView:
		cell.Count = counts.Pending
		cell.Oldest = counts.OldestPending
		cell.Failing = counts.Retrying
		cell.Stalled = counts.Stalled()
	}
	return cell
}
