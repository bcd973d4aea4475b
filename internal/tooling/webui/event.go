package webui

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"strings"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// maxBodyBytes is how much of a response body the page shows.
const maxBodyBytes = 64 << 10

// event holds the data of an event's detail page.
type event struct {
	Source string
	ID     string

	// Key is nil if the event has not been processed.
	Key *idempotency.IdempotencyKey

	// These describe the stored response. Body is empty if Binary is set.
	Status       string
	Tone         tone
	Header       http.Header
	Body         string
	Binary       bool
	OmittedBytes int64

	// Holder is set if a delivery is processing the event.
	Holder *store.Holder

	// Failure is set if the event has an unresolved failure.
	Failure *store.Failure
}

// found reports whether the event has a key, is in flight or has failed.
func (e *event) found() bool { return e.Key != nil || e.Holder != nil || e.Failure != nil }

// Processed reports whether the event has a completed key.
func (e *event) Processed() bool { return e.Key != nil && e.Key.CompletedAt != nil }

// Mismatched reports whether a delivery was rejected because its payload was different. Only a stored key causes a
// digest mismatch, so the event was processed even if Key is nil.
func (e *event) Mismatched() bool {
	return e.Failure != nil && e.Failure.Reason == store.MismatchReason
}

// SearchURL returns the URL of a search for the event's ID in all sources.
func (e *event) SearchURL() string { return "?" + url.Values{"id": {e.ID}}.Encode() }

func (p *page) loadEvent(ctx context.Context, key store.Key) error {
	e := &event{Source: key.Source, ID: key.EventID}
	p.Event = e

	stored, err := idempotency.Lookup(ctx, p.db, key.Source, key.EventID)
	switch {
	case errors.Is(err, idempotency.ErrKeyNotFound), errors.Is(err, idempotency.ErrInvalidKey): // The library never writes an invalid key.
		e.Holder, err = p.admin.Holder(ctx, key)
		if err != nil {
			return err
		}
	case err != nil:
		return err
	default:
		e.setKey(stored)
	}

	failures, err := p.admin.FindFailures(ctx, key)
	if err != nil {
		return err
	}
	if len(failures) > 0 {
		e.Failure = &failures[0]
	}
	return nil
}

func (e *event) setKey(key *idempotency.IdempotencyKey) {
	e.Key = key
	e.Status, e.Tone = describeStatus(key.CompletedAt != nil, key.ResponseStatus)
	_ = json.Unmarshal(key.ResponseHeader, &e.Header) // Other code may have written anything to the column.
	e.setBody(key.ResponseRaw)
}

// setBody formats a response body for display: it indents JSON and truncates long text.
func (e *event) setBody(body []byte) {
	if !utf8.Valid(body) {
		e.Binary = true
		return
	}
	shown := body[:min(len(body), maxBodyBytes)]
	e.OmittedBytes = int64(len(body) - len(shown))
	if e.OmittedBytes == 0 {
		shown = sanitize.IndentJSON(shown)
	}
	e.Body = sanitize.Text(strings.ToValidUTF8(string(shown), ""))
}
