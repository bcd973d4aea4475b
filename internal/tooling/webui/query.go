package webui

import (
	"net/url"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// parameter returns a query parameter without the bytes that the database rejects.
func parameter(query url.Values, name string) string {
	return strings.ToValidUTF8(strings.ReplaceAll(query.Get(name), "\x00", ""), "")
}

// parseCursor returns the position that a URL specifies. Without a valid time, that is the first page.
func parseCursor(query url.Values) postgres.Cursor {
	before, err := time.Parse(time.RFC3339Nano, query.Get("before"))
	if err != nil {
		return postgres.Cursor{}
	}
	key := store.Key{Source: parameter(query, "before_source"), EventID: parameter(query, "before_id")}
	return postgres.Cursor{Time: before, Key: key}
}

// olderURL returns the URL that continues the current search after a cursor.
func (v *view) olderURL(cursor postgres.Cursor) string {
	query := url.Values{"id": {v.ID}, "source": {v.Source}, "before": {cursor.Time.Format(time.RFC3339Nano)}}
	if cursor.Key != (store.Key{}) {
		query.Set("before_source", cursor.Key.Source)
		query.Set("before_id", cursor.Key.EventID)
	}
	if v.Failed {
		query.Set("failed", "")
	}
	return "?" + query.Encode()
}

func (r row) cursor() postgres.Cursor {
	return postgres.Cursor{Time: r.At, Key: store.Key{Source: r.Source, EventID: r.EventID}}
}
