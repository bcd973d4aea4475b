package store

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Inbox is the table of pending messages and dead letters. It is an at-least-once queue: nothing in it keeps an event
// from being processed twice, which is the job of the event's key.
//
// AddJoined and Complete run in the transaction of their executor. The other methods are given a pool or a connection,
// and commit their own work. All times are from the server's clock, in whole microseconds. If the table is missing,
// every method but Complete returns an error that wraps [ErrSchema].
type Inbox interface {
	InboxQueue
	InboxAdmin
}

// InboxQueue is the part of an [Inbox] that producers and workers use.
type InboxQueue interface {
	// Add stores a message that is due immediately. If its row exists, Add leaves a pending message unchanged, and makes
	// a dead letter due, with the new header and no attempts.
	// An error that wraps ErrMessageTooLarge means that nothing was sent.
	Add(ctx context.Context, e Executor, message NewMessage) error

	// AddJoined is Add inside an existing transaction.
	AddJoined(ctx context.Context, e Executor, message NewMessage) error

	// Due returns, for each source, up to limit of the messages that have been due the longest. Its cost does not
	// depend on the size of the table. It omits a message if Reserve would have to wait for an open transaction that has added
	// it again, unless that transaction locks the whole database. There must be from 1 to MaxDueSources sources.
	Due(ctx context.Context, e Executor, sources []string, limit int) ([]DueMessage, error)

	// Reserve starts an attempt, if the message's RunAt is still from: it counts the attempt, sets Running, and moves
	// RunAt to until. It reports false if the row has changed or is gone.
	Reserve(ctx context.Context, e Executor, id MessageID, from, until time.Time) (bool, error)

	// Read returns the payload of a message, or nil if the row is gone. It is separate from Reserve, so that a payload that
	// cannot be read uses up its attempts.
	Read(ctx context.Context, e Executor, id MessageID) (*Payload, error)

	// Reschedule ends an attempt that has failed, if the message's RunAt is still from. It clears Running, and reports
	// whether it changed the row.
	Reschedule(ctx context.Context, e Executor, id MessageID, from time.Time, next Schedule, lastError string) (bool, error)

	// Complete deletes a message, and the dead letters of its event, in the transaction that holds the event's key.
	// receivedAt distinguishes the row from that of an equal message, which a handler may have added to another schema.
	Complete(ctx context.Context, e Executor, id MessageID, receivedAt time.Time) error

	// Delete deletes only the message itself. It does nothing if the row is gone.
	Delete(ctx context.Context, e Executor, id MessageID) error
}

// InboxAdmin is the part of an [Inbox] that operators use.
type InboxAdmin interface {
	// DeadLetters returns the first limit dead letters of a selection, in the order of their receipt.
	DeadLetters(ctx context.Context, e Executor, selection Selection, limit int) ([]DeadLetter, error)

	// BatchEnd returns when the dead letter at position size of that order was received, or the zero time if there are
	// fewer. It is the Until of a selection with about that size.
	BatchEnd(ctx context.Context, e Executor, selection Selection, size int) (time.Time, error)

	// CountExpired returns how many dead letters of a selection are past their SafeUntil.
	CountExpired(ctx context.Context, e Executor, selection Selection) (int64, error)

	// Retry makes the dead letters of a selection due with no attempts, except those that are past their SafeUntil. It
	// returns their number.
	Retry(ctx context.Context, e Executor, selection Selection) (int64, error)

	// ForceRetry is Retry without the exception. It clears SafeUntil.
	ForceRetry(ctx context.Context, e Executor, selection Selection) (int64, error)

	// Discard deletes the dead letters of a selection, and returns their number.
	Discard(ctx context.Context, e Executor, selection Selection) (int64, error)

	// Backlog counts the messages of each source that has any.
	Backlog(ctx context.Context, e Executor) ([]SourceBacklog, error)
}

// MaxDueSources limits the sources of one call of [InboxQueue.Due], whose query has a part for each.
const MaxDueSources = 100

// MessageID identifies a row of the inbox. An event has a row for each of its payloads, so that the digest of its key
// decides whether they are duplicates.
type MessageID struct {
	Key
	BodyHash [32]byte
}

// Payload is the content of a message. The store does not interpret it, and may return an empty field as nil.
type Payload struct {
	Header []byte
	Body   []byte
}

// NewMessage is the argument of [InboxQueue.Add].
type NewMessage struct {
	MessageID
	Payload

	// Retention is that of the source's keys. The message's SafeUntil is that long after its receipt.
	Retention time.Duration
}

// Schedule is the state of a message's retries.
type Schedule struct {
	// RunAt is the time of the next attempt. It is zero for a dead letter.
	RunAt time.Time

	// Attempts is the number of attempts that have counted, including one that is running.
	Attempts int

	// Pauses is the number of attempts that have not counted.
	Pauses int

	// SafeUntil is the time after which the event may have been processed and its key swept. Zero means no limit.
	SafeUntil time.Time
}

// DueMessage is a message without its payload.
type DueMessage struct {
	MessageID
	Schedule

	// Running reports that the last attempt has recorded no result, although its reservation is over.
	Running bool

	ReceivedAt time.Time

	// ReadAt is when the server read the row.
	ReadAt time.Time
}

// Selection selects dead letters. A zero field matches all of them.
type Selection struct {
	Source  string
	EventID string

	// After and Until limit the time of receipt. Only Until is inclusive.
	After time.Time
	Until time.Time
}

// DeadLetter is a message that is no longer retried.
type DeadLetter struct {
	Key
	Payload

	Attempts   int
	LastError  string
	ReceivedAt time.Time
}

// SourceBacklog counts the messages of one source.
type SourceBacklog struct {
	Source  string
	Pending int64
	Dead    int64

	// Oldest is the age of the oldest pending message, or zero.
	Oldest time.Duration
}

// ErrMessageTooLarge means that a message exceeds a limit of the library or the server.
var ErrMessageTooLarge = errors.New("inbox: the message is too large")

// InboxSchemaError is the [ErrSchema] of the inbox table.
type InboxSchemaError struct {
	Table Table
	Cause error
}

func (e *InboxSchemaError) Error() string {
	return fmt.Sprintf("inbox: table %s is missing or invalid: %v; "+
		`run "idempotency migrate up --inbox", or "idempotency migrate export DIR --inbox" and "goose up", `+
		"or migrations.Up with migrations.WithInbox()", e.Table, e.Cause)
}

func (e *InboxSchemaError) Unwrap() []error { return []error{ErrSchema, e.Cause} }
