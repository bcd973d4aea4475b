package webui

import (
	"net/url"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// parameter returns a query parameter that the database accepts. Removing the other bytes would name another event.
func parameter(query url.Values, name string) string {
	const replacement = "\uFFFD"
	return strings.ToValidUTF8(strings.ReplaceAll(query.Get(name), "\x00", replacement), replacement)
}

// typedID returns the text that a URL searches for. An event without a source does not identify a key, so it is a search too.
func typedID(query url.Values) string {
	if query.Has("event") && query.Get("source") == "" {
		return parameter(query, "event")
	}
	return parameter(query, "id")
}

// searchURL returns the URL of a search for an ID in all sources.
func searchURL(id string) string { return "?" + url.Values{"id": {sanitize.Name(id)}}.Encode() }

// parseCursor returns the position that a URL specifies. Without a valid time, it returns the first page.
func parseCursor(query url.Values) store.Cursor {
	before, err := time.Parse(time.RFC3339Nano, query.Get("before"))
	if err != nil || !triage.IsStorable(before) {
		return store.Cursor{}
	}
	key := store.Key{Source: parameter(query, "before_source"), EventID: parameter(query, "before_id")}
	return store.Cursor{Time: before, Key: key}
}

// searchQuery returns the query parameters of the search form.
func (p *page) searchQuery() url.Values {
	return url.Values{"id": {sanitize.Name(p.ID)}, "source": {p.Source}}
}

// urlBefore returns the URL that continues a search or a list after a cursor.
func urlBefore(query url.Values, cursor store.Cursor) string {
	query.Set("before", cursor.Time.Format(time.RFC3339Nano))
	if cursor.Key != (store.Key{}) {
		query.Set("before_source", cursor.Key.Source)
		query.Set("before_id", cursor.Key.EventID)
	}
	return "?" + query.Encode()
}

// cursorAfter returns the position that follows a non-empty page of keys.
func cursorAfter(keys []store.KeySummary) store.Cursor {
	last := keys[len(keys)-1]
	return store.Cursor{Time: last.ClaimedAt, Key: last.Key}
}
