package webui

import (
	"cmp"
	"net/url"
	"strconv"
	"time"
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

	// Since and Until are the period of a cancellation, which tells its messages from those of earlier and later ones.
	Since string
	Until string

	Interrupted bool

	// At is when the action ended.
	At time.Time
}

// resultLifetime is how long a URL shows its result. After that, a reload or a copied link shows only the current events.
const resultLifetime = 5 * time.Minute

// ResultURL links to the list to which an action has moved its messages. It keeps the conditions that the action does not
// affect, so that the next action does not select other messages.
func (p *page) ResultURL() string {
	f := keyFilter(deadView, p.Filter.Source, p.Filter.OrderingKey)
	f.IDContains = p.Filter.IDContains
	if p.Result.Action.Retries() {
		f.View = pendingView
		return f.URL()
	}
	return f.CancelledURL() + "&" + url.Values{"since": {p.Result.Since}, "until": {p.Result.Until}}.Encode()
}

func (r actionResult) query() url.Values {
	query := url.Values{"done": {r.Action.Name}, "changed": {strconv.FormatInt(r.Changed, 10)}, "skipped": {strconv.FormatInt(r.Skipped, 10)}}
	query.Set("at", strconv.FormatInt(r.At.Unix(), 10))
	if r.Missed > 0 {
		query.Set("missed", strconv.FormatInt(r.Missed, 10))
	}
	if r.Since != "" {
		query.Set("began", r.Since)
		query.Set("ended", r.Until)
	}
	if r.Interrupted {
		query.Set("interrupted", "")
	}
	return query
}

// parseActionResult returns nil unless the query has a valid and recent result.
func parseActionResult(query url.Values, now time.Time) *actionResult {
	done := actionNamed(query.Get("done"))
	changed, changedErr := strconv.ParseInt(query.Get("changed"), 10, 64)
	skipped, skippedErr := strconv.ParseInt(query.Get("skipped"), 10, 64)
	seconds, atErr := strconv.ParseInt(query.Get("at"), 10, 64)
	at := time.Unix(seconds, 0)
	isRecent := now.Sub(at).Abs() < resultLifetime // Another replica's clock may be ahead.
	if done == nil || cmp.Or(changedErr, skippedErr, atErr) != nil || !isRecent {
		return nil
	}
	missed, _ := strconv.ParseInt(query.Get("missed"), 10, 64) // It is optional.
	return &actionResult{
		Action: done, Changed: changed, Skipped: skipped, Missed: missed, At: at,
		Since: query.Get("began"), Until: query.Get("ended"), Interrupted: query.Has("interrupted"),
	}
}
