package webui

import (
	"net/url"
	"strconv"
)

// actionResult is what an action has changed. The redirect passes it in the URL, so the UI needs no session.
type actionResult struct {
	Action  *action
	Changed int64

	// Skipped is the number of messages that were not retried, because their keys may have expired, or that are
	// still pending after a cancellation.
	Skipped int64

	// Missed is the number of counted events that were neither changed nor skipped, because others reached them first.
	Missed int64

	Interrupted bool
}

// ResultDeadURL and ResultPendingURL link to the list to which an action has moved its messages.
func (p *page) ResultDeadURL() string    { return p.resultURL(deadView) }
func (p *page) ResultPendingURL() string { return p.resultURL(pendingView) }

// resultURL keeps the conditions that an action does not affect, so that the next action does not select other messages.
func (p *page) resultURL(v *view) string {
	f := keyFilter(v, p.Filter.Source, p.Filter.OrderingKey)
	f.IDContains = p.Filter.IDContains
	return f.URL()
}

func (r actionResult) query() url.Values {
	query := url.Values{"done": {r.Action.Name}, "changed": {strconv.FormatInt(r.Changed, 10)}, "skipped": {strconv.FormatInt(r.Skipped, 10)}}
	if r.Missed > 0 {
		query.Set("missed", strconv.FormatInt(r.Missed, 10))
	}
	if r.Interrupted {
		query.Set("interrupted", "")
	}
	return query
}

// parseActionResult returns nil unless the query has a valid result.
func parseActionResult(query url.Values) *actionResult {
	done := actionNamed(query.Get("done"))
	changed, changedErr := strconv.ParseInt(query.Get("changed"), 10, 64)
	skipped, skippedErr := strconv.ParseInt(query.Get("skipped"), 10, 64)
	if done == nil || changedErr != nil || skippedErr != nil {
		return nil
	}
	missed, _ := strconv.ParseInt(query.Get("missed"), 10, 64) // It is optional.
	return &actionResult{Action: done, Changed: changed, Skipped: skipped, Missed: missed, Interrupted: query.Has("interrupted")}
}
