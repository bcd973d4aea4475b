package main

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// description is a key as show and forget print it with --json.
type description struct {
	Source         string     `json:"source"`
	EventID        string     `json:"event_id"`
	ClaimedAt      *time.Time `json:"claimed_at"` // null: a delivery holds the key
	CompletedAt    *time.Time `json:"completed_at"`
	SweptAfter     *time.Time `json:"swept_after"` // null for a key of an earlier version, without --retention
	Digest         *digest    `json:"digest"`
	Answer         *answer    `json:"answer"` // null: the handler gave none
	Holder         *holder    `json:"holder"`
	PayloadMatches *bool      `json:"payload_matches"` // null without --body
	Failure        *failure   `json:"failure"`         // null: no delivery has failed since the event took effect
}

// holder is the transaction that holds a key. It is an empty object if the database cannot identify the transaction.
type holder struct{ *holderBackend }

type holderBackend struct {
	PID         int     `json:"pid"`
	User        string  `json:"user"`
	Application string  `json:"application"`
	State       string  `json:"state"`
	Since       *string `json:"since"` // It is null if the role may not see it.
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

// failure is what became of an event's deliveries that had no effect.
type failure struct {
	Times   int64     `json:"times"`
	FirstAt time.Time `json:"first_at"`
	LastAt  time.Time `json:"last_at"`
	Reason  string    `json:"reason"` // of the last one
}

func describeFailure(f store.Failure) *failure {
	return &failure{Times: f.Times, FirstAt: f.First, LastAt: f.Last, Reason: f.Reason}
}

func (f *failure) String() string {
	if f.Times == 1 {
		return "at " + clock(f.LastAt) + ": " + sanitize.Line(f.Reason)
	}
	return fmt.Sprintf("%d times since %s, the last time at %s: %s", f.Times, clock(f.FirstAt), clock(f.LastAt), sanitize.Line(f.Reason))
}

type digest struct {
	Scheme string `json:"scheme"`
	Sum    string `json:"sum"` // in hexadecimal
}

type answer struct {
	Status int16           `json:"status"`
	Header json.RawMessage `json:"header"`
	Bytes  int             `json:"bytes"`
	JSON   json.RawMessage `json:"json"` // the body, if it is JSON
	Raw    []byte          `json:"raw"`  // the body in base64
}

func (a *application) describe(key *idempotency.IdempotencyKey) *description {
	utc := func(at time.Time) *time.Time { at = at.UTC(); return &at }
	d := &description{Source: key.Source, EventID: key.EventID, ClaimedAt: utc(key.ClaimedAt)}
	if key.CompletedAt != nil {
		d.CompletedAt = utc(*key.CompletedAt)
	}
	if key.ExpiresAt != nil {
		d.SweptAfter = utc(*key.ExpiresAt)
	}
	if retention := cmp.Or(a.config.Sources[key.Source].Retention, a.config.Retention); retention > 0 {
		keptUntil := key.ClaimedAt.Add(retention)
		if d.SweptAfter == nil || keptUntil.After(*d.SweptAfter) {
			d.SweptAfter = utc(keptUntil)
		}
	}
	named := max(0, len(key.PayloadDigest)-sha256.Size)
	scheme := strings.TrimSuffix(string(key.PayloadDigest[:named]), ":")
	d.Digest = &digest{cmp.Or(scheme, idempotency.SHA256().Name), hex.EncodeToString(key.PayloadDigest[named:])}
	if key.ResponseStatus != nil {
		d.Answer = &answer{Status: *key.ResponseStatus, Header: key.ResponseHeader, Bytes: len(key.ResponseRaw), Raw: key.ResponseRaw}
		if d.Answer.Header == nil {
			d.Answer.Header = json.RawMessage(`{"Content-Type":["application/json"]}`)
		}
		if utf8.Valid(key.ResponseRaw) && json.Valid(key.ResponseRaw) {
			d.Answer.JSON = key.ResponseRaw
		}
	}
	return d
}

// compare finds out whether the event first came with the payload in a file.
func (d *description) compare(stdin io.Reader, file string) error {
	if file != "-" {
		opened, err := os.Open(file) //nolint:gosec // the user names it
		if err != nil {
			return err
		}
		defer opened.Close()
		stdin = opened
	}
	payload, err := io.ReadAll(stdin)
	if err != nil {
		return err
	}
	by := idempotency.SHA256()
	var ignored []string
	if list, isJSON := strings.CutPrefix(d.Digest.Scheme, "json"); isJSON && json.Unmarshal([]byte(list), &ignored) == nil {
		by = idempotency.JSONDigest(ignored...)
	}
	if by.Name != d.Digest.Scheme || by.Sum == nil {
		return fmt.Errorf("only the application can compute its digest %.64q", d.Digest.Scheme)
	}
	sum := by.Sum(payload)
	matches := hex.EncodeToString(sum[:]) == d.Digest.Sum
	d.PayloadMatches = &matches
	return nil
}

func (d *description) print(out io.Writer) error { return printASCII(out, d) }

// printASCII prints JSON without other characters, because a terminal would obey some of those that a sender can
// choose.
func printASCII(out io.Writer, result any) error {
	return printJSON(out, json.RawMessage(canonjson.ASCII(result)))
}
