package webui

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"slices"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// event holds the data of an event's detail page.
type event struct {
	Source string
	ID     string

	// Key is nil if the event has not been processed.
	Key *idempotency.IdempotencyKey

	// These describe the stored response.
	Status string
	Tone   tone
	Header http.Header
	Body   body

	// Holder is set if a delivery is processing the event.
	Holder *store.Holder

	// These are set if the event has an unresolved failure.
	Failure       *triage.Event
	FailureTarget *target

	// Messages has a pending message or a dead letter for each payload, except for OmittedMessages.
	Messages        []message
	OmittedMessages int64
}

func eventURL(key store.Key) string {
	return "?" + url.Values{"source": {key.Source}, "event": {key.EventID}}.Encode()
}

// found reports whether the event has a key or a message, is in flight or has failed.
func (e *event) found() bool {
	return e.Key != nil || e.Holder != nil || e.Failure != nil || len(e.Messages) > 0
}

// IsPending reports whether a worker will attempt the event.
func (e *event) IsPending() bool {
	return slices.ContainsFunc(e.Messages, func(m message) bool { return !m.IsDead() })
}

// HasSeveralRecords reports whether a command of the CLI would affect more than the section that suggests it.
func (e *event) HasSeveralRecords() bool {
	return len(e.Messages) > 1 || len(e.Messages) > 0 && e.Failure != nil
}

// Processed reports whether the event has a completed key.
func (e *event) Processed() bool { return e.Key != nil && e.Key.CompletedAt != nil }

// Mismatched reports whether a delivery was rejected because its payload was different. Only a stored key causes a
// digest mismatch, so the event was processed even if Key is nil.
func (e *event) Mismatched() bool {
	return e.Failure != nil && e.Failure.Error == store.MismatchReason
}

// SearchURL returns the URL of a search for the event's ID in all sources.
func (e *event) SearchURL() string { return "?" + url.Values{"id": {e.ID}}.Encode() }

func (p *page) loadEvent(ctx context.Context, key store.Key) error {
	e := &event{Source: key.Source, ID: key.EventID}
	p.Event = e

	// A commit replaces a message or a failure with a key. In the other order, both reads could miss the event.
	if err := p.loadMessages(ctx, e); err != nil {
		return err
	}
	failures, err := p.admin.FindFailures(ctx, key)
	if err != nil {
		return err
	}
	if len(failures) > 0 {
		failure := triage.FailureEvent(failures[0])
		e.Failure = &failure
		e.FailureTarget = p.newTarget(newFilter(failuresView, key))
	}
	if err := p.loadKey(ctx, e); err != nil || e.Key != nil {
		return err
	}
	e.Holder, err = p.admin.Holder(ctx, key)
	if err != nil || e.Holder != nil {
		return err
	}
	return p.loadKey(ctx, e) // A delivery may have committed since the first read.
}

func (p *page) loadKey(ctx context.Context, e *event) error {
	stored, err := idempotency.Lookup(ctx, p.db, e.Source, e.ID)
	switch {
	case errors.Is(err, idempotency.ErrKeyNotFound), errors.Is(err, idempotency.ErrInvalidKey): // The library never writes an invalid key.
		return nil
	case err != nil:
		return err
	}
	e.setKey(stored)
	return nil
}

func (e *event) setKey(key *idempotency.IdempotencyKey) {
	e.Key = key
	e.Status, e.Tone = describeStatus(key.CompletedAt != nil, key.ResponseStatus)
	_ = json.Unmarshal(key.ResponseHeader, &e.Header) // Other code may have written anything to the column.
	e.Body = newBody(key.ResponseRaw)
}
