// Package triage finds the events that need an operator, and retries or discards them. It serves the CLI, the web UI, and
// the packages doctor and inbox.
//
// A failed event has one of two records. A call outside the inbox leaves a row in the failures table, without a payload.
// A message of the inbox keeps its own row, as pending or as a dead letter.
//
// The stores only read pages of rows and change listed rows. Text is matched here, so that a selection means the same on
// every database, and for a listing as for the action that follows it. triage.go defines events and selections,
// backlog.go counts them, search.go reads them, and recover.go changes them.
//
// The package may import only GORM, gormconn and package store.
package triage

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strings"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Triage works on one key table, and on the failures table and the inbox table that belong to it.
type Triage struct {
	Table store.Table
	Admin store.Admin

	// Retention is the plugin's policy, so that operators count expired keys in the same way as its sweeper.
	Retention store.RetentionPolicy

	keys  store.Store
	inbox store.Inbox

	// pool bypasses GORM's plugins, so that no action relies on what a replica has returned.
	pool store.Executor
}

// Of returns the Triage of the plugin that is registered on a handle, which must not be in a transaction. It fails where
// idempotency.ConfigOf does, and does no I/O.
//
// It is a variable because the implementation needs the plugin's unexported fields. The root package sets it once, during
// package initialization, so callers must import that package. Nothing else may assign it.
var Of func(db *gorm.DB) (Triage, error)

// New implements [Of].
func New(db *gorm.DB, keys store.Store, table store.Table, retention store.RetentionPolicy) Triage {
	return Triage{
		Table:     table,
		Admin:     keys.Admin(db),
		Retention: retention,
		keys:      keys,
		inbox:     keys.Inbox(),
		pool:      store.Executor{Conn: gormconn.ConnOf(db), Logger: logger.Discard},
	}
}

// State is the state of an [Event]. Its values appear in JSON.
type State string

// The states.
const (
	Failed  State = "failed"
	Pending State = "pending"
	Dead    State = "dead_letter"
)

// Event is an unresolved failure, or a message of the inbox. One event has a message for each distinct payload.
type Event struct {
	Key   store.Key
	State State

	// BodyHash distinguishes the messages of an event. It is zero for a failure.
	BodyHash [32]byte

	// Attempts is the number of attempts that have counted, or of failed deliveries.
	Attempts int64

	// FirstAt is the time of a message's receipt, or of the first failed delivery.
	FirstAt time.Time

	// FailedAt is the time of the last failure. It is zero for a pending message that has not failed.
	FailedAt time.Time

	// NextAttempt is set for a pending message. If Running is set, it is the end of the worker's reservation.
	NextAttempt time.Time
	Running     bool

	// Expired reports that the event's key may have expired, so that a retry must be forced. That is so after SafeUntil.
	Expired   bool
	SafeUntil time.Time

	// Error is the stored text. It may have several lines, and may quote the payload.
	Error string
}

// FailureEvent converts a failure.
func FailureEvent(failure store.Failure) Event {
	return Event{
		Key:      failure.Key,
		State:    Failed,
		Attempts: failure.Times,
		FirstAt:  failure.First,
		FailedAt: failure.Last,
		Error:    failure.Reason,
	}
}

func messageEvent(message store.MessageSummary) Event {
	state := Pending
	if message.RunAt.IsZero() {
		state = Dead
	}
	return Event{
		Key:         message.Key,
		State:       state,
		BodyHash:    message.BodyHash,
		Attempts:    message.Attempts,
		FirstAt:     message.ReceivedAt,
		FailedAt:    message.FailedAt,
		NextAttempt: message.RunAt,
		Running:     message.Running,
		Expired:     message.Expired,
		SafeUntil:   message.SafeUntil,
		Error:       message.LastError,
	}
}

func (e Event) messageID() store.MessageID { return store.MessageID{Key: e.Key, BodyHash: e.BodyHash} }

func (e Event) position() store.Position {
	return store.Position{RunAt: e.NextAttempt, FailedAt: e.FailedAt, MessageID: e.messageID()}
}

// Reason returns the first line of the error that is not blank, without the note that its text was not stored.
func (e Event) Reason() string {
	text, _ := e.withoutNote()
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return line
}

// TextOmitted reports whether a failure has only the type of its error, and not its text.
func (e Event) TextOmitted() bool {
	_, omitted := e.withoutNote()
	return omitted
}

// earlierTextOmittedNote is the store.TextOmittedNote of earlier versions.
const earlierTextOmittedNote = " (message not stored; add a Reason() string method to the error to store one)"

func (e Event) withoutNote() (text string, hadNote bool) {
	if text, hadNote = strings.CutSuffix(e.Error, store.TextOmittedNote); hadNote {
		return text, true
	}
	return strings.CutSuffix(e.Error, earlierTextOmittedNote)
}

// DescribeReason returns the text to display for a stored reason.
func DescribeReason(reason string) string {
	if reason == store.MismatchReason {
		return "event ID reused with a different payload"
	}
	return reason
}

// Group identifies the event's reason in a URL or a form, without revealing it.
func (e Event) Group() string {
	sum := sha256.Sum256([]byte(e.Reason()))
	return hex.EncodeToString(sum[:8])
}

// Kinds is a set of kinds of events.
type Kinds uint8

// The kinds. A waiting message is a pending one that is between a failed attempt and the next.
const (
	Failures Kinds = 1 << iota
	DeadLetters
	Waiting
)

// Selection selects events. A zero field other than Kinds matches all of them.
type Selection struct {
	Kinds Kinds

	Source   string
	EventID  string
	BodyHash [32]byte

	// IDContains is a part of the event ID.
	IDContains string

	// Since and Until limit the time of the last failure. Only Since is inclusive.
	Since time.Time
	Until time.Time

	// ErrorContains is a part of the error, in any case.
	ErrorContains string

	// Group is a result of [Event.Group].
	Group string

	// Counted is set only in [Summary.Confirmed].
	Counted Newest
}

// Newest has the time of the newest failure for each kind of event. One time for all would not do, because the kinds
// are not read at the same instant.
type Newest struct {
	Failure    time.Time
	DeadLetter time.Time
	Waiting    time.Time

	// Expiry is the latest SafeUntil of an expired message.
	Expiry time.Time
}

// expiredAfterCount reports whether an expired message was not counted as such. It is false if there was no count.
func (s Selection) expiredAfterCount(message Event) bool {
	wasCounted := !s.Counted.DeadLetter.IsZero() || !s.Counted.Waiting.IsZero()
	return wasCounted && message.SafeUntil.After(s.Counted.Expiry)
}

// upTo ends the selection after the events that failed at a time, unless that is zero.
func (s Selection) upTo(newest time.Time) Selection {
	if !newest.IsZero() {
		s.Until = newest.Add(time.Microsecond)
	}
	return s
}

// scope returns the part of the selection that the inbox's queries apply.
func (s Selection) scope() store.Scope {
	return store.Scope{Source: s.Source, EventID: s.EventID, Since: s.Since, Until: s.Until}
}

// matchesRest applies the part of the selection that no query does.
func (s Selection) matchesRest(event Event) bool {
	switch {
	case s.BodyHash != [32]byte{} && s.BodyHash != event.BodyHash:
		return false
	case !strings.Contains(event.Key.EventID, s.IDContains):
		return false
	case s.Group != "" && s.Group != event.Group():
		return false
	case s.ErrorContains == "":
		return true
	}
	text, _ := event.withoutNote()
	wanted := strings.ToLower(s.ErrorContains)
	return strings.Contains(strings.ToLower(text), wanted) || strings.Contains(strings.ToLower(DescribeReason(text)), wanted)
}

// includes reports whether a time is between Since and Until.
func (s Selection) includes(at time.Time) bool {
	return !at.Before(s.Since) && (s.Until.IsZero() || at.Before(s.Until))
}

// Tables has the reason why a table cannot be read, or nil. Inbox wraps store.ErrNoInbox if that table does not exist.
type Tables struct {
	Failures error
	Inbox    error
}

// Kinds returns the kinds of events that can be read. A selection of any other kind fails.
func (t Tables) Kinds() Kinds {
	var kinds Kinds
	if t.Failures == nil {
		kinds |= Failures
	}
	if t.Inbox == nil {
		kinds |= DeadLetters | Waiting
	}
	return kinds
}

// Tables finds out which tables exist and may be read. Any other problem, such as a lost connection, is its error.
func (t Triage) Tables(ctx context.Context) (Tables, error) {
	var tables Tables
	_, tables.Failures = t.Admin.ListFailures(ctx, store.Filter{})
	if tables.Failures != nil && !t.isUnavailable(tables.Failures) {
		return Tables{}, tables.Failures
	}
	tables.Inbox = t.inbox.Probe(ctx, t.pool)
	if tables.Inbox != nil && !t.isUnavailable(tables.Inbox) {
		return Tables{}, tables.Inbox
	}
	return tables, nil
}

// isUnavailable reports whether a query failed because a table, a column or a privilege is missing.
func (t Triage) isUnavailable(err error) bool {
	return errors.Is(err, store.ErrSchema) || t.keys.Failures().IsTableInaccessible(err)
}
