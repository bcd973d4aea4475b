package webui

import (
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// maxCounted is the highest total that a list reports. Counting further would be too slow on a large table.
	maxCounted = 1000

	// queryLimit is one more than maxCounted, which reveals whether there are more matches.
	queryLimit = maxCounted + 1
)

// results is one page of a list of events or failures.
type results struct {
	Rows []row

	// matches is the number of matches from the first row on, including those on later pages.
	matches int

	// isLowerBound is set if there may be more matches than were counted.
	isLowerBound bool

	// isContinuation is set if earlier pages have more matches, which are not counted.
	isContinuation bool
}

// newResults returns the first size rows of a query that was limited to queryLimit.
func newResults(rows []row, size int) results {
	return results{
		Rows:         rows[:min(len(rows), size)],
		matches:      min(len(rows), maxCounted),
		isLowerBound: len(rows) > maxCounted,
	}
}

// HasMore reports whether the query found rows that are not on this page.
func (r results) HasMore() bool { return r.matches > len(r.Rows) }

// Total describes the number of matches, such as "12 total" or "Showing 50 of 1,000+".
func (r results) Total() string {
	matches := humanize.Comma(int64(r.matches))
	if r.isLowerBound {
		matches += "+"
	}
	switch {
	case r.isContinuation:
		return fmt.Sprintf("Showing %d of %s remaining", len(r.Rows), matches)
	case r.HasMore():
		return fmt.Sprintf("Showing %d of %s", len(r.Rows), matches)
	}
	return matches + " total"
}

// tone is the CSS class that colors a response.
type tone string

const (
	toneGood     tone = "good"
	toneBad      tone = "bad"
	toneInFlight tone = "in-flight"
)

// row is an event in a list of results.
type row struct {
	store.Key

	// At is the time of the claim, of the last failure, or of a pending message's next attempt. It is zero for a key in flight.
	At time.Time

	// Summary is the response, or the reason for the last failure.
	Summary string
	Tone    tone

	// State is empty in the list of keys.
	State string

	// OrderingKey is empty unless a message has one.
	OrderingKey string

	// Attempts is the number of failed deliveries, or of a message's attempts.
	Attempts int64
}

// Link returns the URL of the event's detail page.
func (r row) Link() string { return eventURL(r.Key) }

func keyRows(keys []store.KeySummary) []row {
	var rows []row
	for _, key := range keys {
		r := row{Key: key.Key, At: key.ClaimedAt}
		r.Summary, r.Tone = describeStatus(key.Complete, key.Status)
		r.Summary += " " + preview(key.BodyPrefix)
		rows = append(rows, r)
	}
	return rows
}

// eventRows returns the rows for failures and messages.
func (p *page) eventRows(events []triage.Event) []row {
	var rows []row
	for _, e := range events {
		r := row{Key: e.Key, At: e.FailedAt, Summary: triage.DescribeReason(p.redact(e).Reason()), Attempts: e.Attempts, OrderingKey: e.OrderingKey}
		switch {
		case e.State == triage.Failed:
			r.State = "failed"
			r.Tone = toneBad
		case e.IsCancelled():
			r.State = "cancelled"
			r.Summary = store.CancelReason // Unlike a handler's error, it cannot quote the payload.
		case e.State == triage.Dead:
			r.State = "dead letter"
			r.Tone = toneBad
		case e.IsRunning():
			r.State = "running"
			r.Tone = toneInFlight
		case e.OrderingKey != "" && e.Group() == triage.HeldGroup:
			r.State = "held back"
			r.Tone = toneInFlight
		case e.State == triage.Pending:
			r.State = "pending"
			r.Tone = toneInFlight
			r.At = e.NextAttempt
		}
		rows = append(rows, r)
	}
	return rows
}

// describeStatus returns the text and the tone for a key's response status.
func describeStatus(complete bool, status *int16) (string, tone) {
	switch {
	case !complete:
		return "incomplete", toneBad
	case status == nil:
		return "200", toneGood
	case *status >= http.StatusBadRequest:
		return strconv.Itoa(int(*status)), toneBad
	}
	return strconv.Itoa(int(*status)), toneGood
}
