package main

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"encoding/json/jsontext"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/endpointkey"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// description is the JSON output of show and forget.
type description struct {
	Source  string       `json:"source"`
	EventID string       `json:"event_id"`
	State   triage.State `json:"state"`
	// ClaimedAt is null unless the event is processed.
	ClaimedAt   *time.Time `json:"claimed_at"`
	CompletedAt *time.Time `json:"completed_at"`
	// SettledAt is null unless the key was stored without a handler. Digest is null then.
	SettledAt *time.Time `json:"settled_at"`
	// SweptAfter is null for a key without a stored expiry time, unless --retention is set.
	SweptAfter *time.Time `json:"swept_after"`
	Digest     *digest    `json:"digest"`
	// Response is null if the handler did not store one.
	Response *storedResponse `json:"answer"`
	Holder   *holder         `json:"holder"`
	// PayloadMatches is null without --body.
	PayloadMatches *bool `json:"payload_matches"`
	// Failure is the latest of the event's unresolved failure and its messages' failures. It is null if there is none.
	Failure *failure `json:"failure"`
	// Messages is null if the inbox was not read.
	Messages []inboxMessage `json:"messages"`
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

// describeFailure returns nil for a message that has not failed.
func describeFailure(event triage.Event) *failure {
	if event.FailedAt.IsZero() {
		return nil
	}
	f := &failure{Times: event.Attempts, FirstAt: event.FirstAt.UTC(), LastAt: event.FailedAt.UTC(), Reason: event.Error}
	if event.State != triage.Failed {
		f.Reason = event.Reason()
	}
	return f
}

// inboxMessage is a pending message or a dead letter.
type inboxMessage struct {
	State      triage.State `json:"state"`
	ReceivedAt time.Time    `json:"received_at"`
	Attempts   int64        `json:"attempts"`
	Running    bool         `json:"running"`
	// FailedAt and LastError are null until an attempt has failed.
	FailedAt  *time.Time `json:"failed_at"`
	LastError *string    `json:"last_error"`
	// NextAttemptAt is null for a dead letter. While an attempt is running, it is the end of its reservation.
	NextAttemptAt *time.Time `json:"next_attempt_at"`
	NeedsForce    bool       `json:"needs_force"`
	// OrderingKey is null if the message has none. Held reports that a worker has postponed it for an earlier message.
	OrderingKey *string `json:"ordering_key"`
	Held        bool    `json:"held"`
	// Only show sets WaitsFor, an event ID, and HoldsBack, a number of messages.
	WaitsFor  string `json:"waits_for,omitempty"`
	HoldsBack int64  `json:"holds_back,omitempty"`
	// Payload is null without show --payload.
	Payload *messagePayload `json:"payload"`
}

func describeMessage(event triage.Event) inboxMessage {
	m := inboxMessage{
		State:      event.State,
		ReceivedAt: event.FirstAt.UTC(),
		Attempts:   event.Attempts,
		Running:    event.IsRunning(),
		NeedsForce: event.Expired,
		Held:       event.IsHeld(),
		WaitsFor:   event.WaitsFor,
		HoldsBack:  event.HoldsBack,
	}
	if event.OrderingKey != "" {
		m.OrderingKey = &event.OrderingKey
	}
	if !event.FailedAt.IsZero() {
		m.FailedAt = utc(event.FailedAt)
		m.LastError = &event.Error
	}
	if event.State == triage.Pending {
		m.NextAttemptAt = utc(event.NextAttempt)
	}
	return m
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

func (a *application) describe(event triage.Record) *description {
	d := &description{Source: event.Key.Source, EventID: event.Key.EventID, State: event.State()}
	for _, unresolved := range event.Unresolved() {
		f := describeFailure(unresolved)
		if f != nil && (d.Failure == nil || f.LastAt.After(d.Failure.LastAt)) {
			d.Failure = f
		}
	}
	for _, message := range event.Messages {
		d.Messages = append(d.Messages, describeMessage(message))
	}
	if event.Holder != nil {
		d.Holder = describeHolder(event.Holder)
	}
	key := event.Row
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
	retention := a.retentionOf(event.Key.Source)
	if retention > 0 {
		expiry := key.ClaimedAt.Add(retention)
		if d.SweptAfter == nil || expiry.After(*d.SweptAfter) {
			d.SweptAfter = utc(expiry)
		}
	}
	if event.IsSettled() {
		d.SettledAt = d.ClaimedAt
		return d
	}
	d.Digest = describeDigest(key.Digest)
	d.Response = describeResponse(key)
	return d
}

func utc(at time.Time) *time.Time {
	at = at.UTC()
	return &at
}

// describeDigest splits a stored digest into its optional "scheme:" prefix and its sum.
func describeDigest(stored []byte) *digest {
	_, stored = endpointkey.CutMarks(stored)
	prefixLen := max(0, len(stored)-sha256.Size)
	scheme := strings.TrimSuffix(string(stored[:prefixLen]), ":")
	return &digest{Scheme: cmp.Or(scheme, idempotency.SHA256().Name), Sum: hex.EncodeToString(stored[prefixLen:])}
}

// describeResponse returns the key's stored response, or nil if it has none.
func describeResponse(key *store.Record) *storedResponse {
	if key.Status == nil {
		return nil
	}
	r := &storedResponse{Status: *key.Status, Header: key.Header, Bytes: len(key.Body), Raw: key.Body}
	if r.Header == nil {
		r.Header = json.RawMessage(`{"Content-Type":["application/json"]}`)
	}
	r.JSON = bodyAsJSON(key.Body)
	return r
}

// bodyAsJSON returns nil, which is printed as null, unless body is valid JSON. It must stay within encoding/json's limit on
// nesting when it is part of the output.
func bodyAsJSON(body []byte) json.RawMessage {
	const (
		maxDepth    = 10000
		outputDepth = 4 // The deepest body is at .messages[].payload.json.
	)
	isJSON := json.Valid(body) && utf8.Valid(body)
	if isJSON && outputDepth+nestingDepth(body) <= maxDepth {
		return body
	}
	return nil
}

// nestingDepth returns how many arrays and objects enclose the deepest part of valid JSON.
func nestingDepth(text []byte) int {
	// The decoder reads a bytes.Buffer in place. The options make it accept what json.Valid does.
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text), json.DefaultOptionsV1())
	deepest := 0
	for {
		if _, err := decoder.ReadToken(); err != nil {
			return deepest
		}
		deepest = max(deepest, decoder.StackDepth())
	}
}
