package main

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// description is the JSON output of show and forget.
type description struct {
	Source  string `json:"source"`
	EventID string `json:"event_id"`
	// ClaimedAt is null if the key is not committed, because the event is in flight or has failed.
	ClaimedAt   *time.Time `json:"claimed_at"`
	CompletedAt *time.Time `json:"completed_at"`
	// SweptAfter is null for a key without a stored expiry time, unless --retention is set.
	SweptAfter *time.Time `json:"swept_after"`
	Digest     *digest    `json:"digest"`
	// Response is null if the handler did not store one.
	Response *storedResponse `json:"answer"`
	Holder   *holder         `json:"holder"`
	// PayloadMatches is null without --body.
	PayloadMatches *bool `json:"payload_matches"`
	// Failure is null if no delivery has failed since the event was processed.
	Failure *failure `json:"failure"`
}

// holder is the transaction that holds a key. It is an empty object if the database cannot identify the transaction.
type holder struct{ *holderBackend }

type holderBackend struct {
	PID         int     `json:"pid"`
	User        string  `json:"user"`
	Application string  `json:"application"`
	State       string  `json:"state"`
	Since       *string `json:"since"` // null if the role lacks the privilege to see it
	Prepared    string  `json:"prepared"`
}

func describeHolder(h *store.Holder) *holder {
	b := h.Backend
	if b == nil {
		return &holder{}
	}
	backend := &holderBackend{PID: b.PID, User: b.User, Application: b.Application, State: b.State, Prepared: b.PreparedID}
	if !b.TxStart.IsZero() {
		since := b.TxStart.UTC().Format("2006-01-02T15:04:05.000000Z")
		backend.Since = &since
	}
	return &holder{holderBackend: backend}
}

// failure summarizes an event's failed deliveries.
type failure struct {
	Times   int64     `json:"times"`
	FirstAt time.Time `json:"first_at"`
	LastAt  time.Time `json:"last_at"`
	Reason  string    `json:"reason"` // of the latest failure
}

func describeFailure(f store.Failure) *failure {
	return &failure{Times: f.Times, FirstAt: f.First, LastAt: f.Last, Reason: f.Reason}
}

func (f *failure) String() string {
	if f.Times == 1 {
		return "at " + formatTime(f.LastAt) + ": " + displayReason(f.Reason)
	}
	return fmt.Sprintf("%d times since %s, most recently at %s: %s",
		f.Times, formatTime(f.FirstAt), formatTime(f.LastAt), displayReason(f.Reason))
}

// displayReason formats a stored failure reason with its cause first, because a narrow terminal cuts off the end.
func displayReason(reason string) string {
	if reason == store.MismatchReason {
		return "event ID reused with a different payload"
	}
	// Earlier versions stored the second prefix.
	for _, prefix := range []string{"database error: ", "the database refused a statement: "} {
		if cause, ok := strings.CutPrefix(reason, prefix); ok {
			return sanitize.Line(cause) + " (database error)"
		}
	}
	return sanitize.Line(reason)
}

type digest struct {
	Scheme string `json:"scheme"`
	Sum    string `json:"sum"` // hexadecimal
}

type storedResponse struct {
	Status int16           `json:"status"`
	Header json.RawMessage `json:"header"`
	Bytes  int             `json:"bytes"`
	JSON   json.RawMessage `json:"json"` // the body, if it is valid JSON
	Raw    []byte          `json:"raw"`  // the body, encoded as base64
}

func (a *application) describe(event eventRecord) *description {
	d := &description{Source: event.key.Source, EventID: event.key.EventID, Failure: event.failure}
	if event.holder != nil {
		d.Holder = describeHolder(event.holder)
	}
	key := event.row
	if key == nil {
		return d
	}
	d.ClaimedAt = utc(key.ClaimedAt)
	if key.CompletedAt != nil {
		d.CompletedAt = utc(*key.CompletedAt)
	}
	if key.ExpiresAt != nil {
		d.SweptAfter = utc(*key.ExpiresAt)
	}
	retention := a.retentionOf(key.Source)
	if retention > 0 {
		expiry := key.ClaimedAt.Add(retention)
		if d.SweptAfter == nil || expiry.After(*d.SweptAfter) {
			d.SweptAfter = utc(expiry)
		}
	}
	d.Digest = describeDigest(key.PayloadDigest)
	d.Response = describeResponse(key)
	return d
}

func utc(at time.Time) *time.Time {
	at = at.UTC()
	return &at
}

// describeDigest splits a stored digest into its optional "scheme:" prefix and its sum.
func describeDigest(stored []byte) *digest {
	prefixLen := max(0, len(stored)-sha256.Size)
	scheme := strings.TrimSuffix(string(stored[:prefixLen]), ":")
	return &digest{Scheme: cmp.Or(scheme, idempotency.SHA256().Name), Sum: hex.EncodeToString(stored[prefixLen:])}
}

// describeResponse returns the key's stored response, or nil if it has none.
func describeResponse(key *idempotency.IdempotencyKey) *storedResponse {
	if key.ResponseStatus == nil {
		return nil
	}
	r := &storedResponse{Status: *key.ResponseStatus, Header: key.ResponseHeader, Bytes: len(key.ResponseRaw), Raw: key.ResponseRaw}
	if r.Header == nil {
		r.Header = json.RawMessage(`{"Content-Type":["application/json"]}`)
	}
	if utf8.Valid(key.ResponseRaw) && json.Valid(key.ResponseRaw) {
		r.JSON = key.ResponseRaw
	}
	return r
}

func (d *description) print(out io.Writer) error { return printJSON(out, d) }
