package webui

import (
	"net/url"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// parameter returns a query parameter without the bytes that the database rejects.
func parameter(query url.Values, name string) string {
	return strings.ToValidUTF8(strings.ReplaceAll(query.Get(name), "\x00", ""), "")
}

// parseCursor returns the position that a URL specifies. Without a valid time, it returns the first page.
func parseCursor(query url.Values) store.Cursor {
	before, err := time.Parse(time.RFC3339Nano, query.Get("before"))
	if err != nil || !isStorable(before) {
		return store.Cursor{}
	}
	key := store.Key{Source: parameter(query, "before_source"), EventID: parameter(query, "before_id")}
	return store.Cursor{Time: before, Key: key}
}

// searchQuery returns the query parameters of the search form.
func (p *page) searchQuery() url.Values { return url.Values{"id": {p.ID}, "source": {p.Source}} }

// urlBefore returns the URL that continues a search or a list after a cursor.
func urlBefore(query url.Values, cursor store.Cursor) string {
	query.Set("before", cursor.Time.Format(time.RFC3339Nano))
	if cursor.Key != (store.Key{}) {
		query.Set("before_source", cursor.Key.Source)
		query.Set("before_id", cursor.Key.EventID)
	}
	return "?" + query.Encode()
}

// cursorAfter returns the position that follows a non-empty page of results.
func cursorAfter(rows []row) store.Cursor {
	last := rows[len(rows)-1]
	return store.Cursor{Time: last.At, Key: last.Key}
}
