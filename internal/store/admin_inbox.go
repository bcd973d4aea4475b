package store

import (
	"context"
	"errors"
	"strings"
	"time"
)

// InboxAdmin is the part of an [Inbox] that operators use. It only reads pages of rows and changes listed rows. Package
// triage builds searches and batches from that, so that they behave alike on every database.
//
// Methods that are documented as bounded have the limits of those of [Admin].
type InboxAdmin interface { //nolint:interfacebloat // It lists every query that a database must implement.
	// Probe returns nil if the table can be read. If it does not exist, the error wraps ErrNoInbox, and the server logs
	// nothing. It is bounded.
	Probe(ctx context.Context, e Executor) error

	// Sources returns the sources that have messages. It is bounded.
	Sources(ctx context.Context, e Executor) ([]string, error)

	// Backlog counts the messages of each source that has any. It is bounded, and caps the counts as [CountBacklog] does.
	Backlog(ctx context.Context, e Executor) ([]SourceBacklog, error)

	// CountRetrying returns Retrying and OldestRetrying of a [SourceBacklog], without a cap. It reads the index entries of
	// all pending messages of the source. It is bounded.
	CountRetrying(ctx context.Context, e Executor, source string) (count int64, oldest time.Duration, err error)

	// CountDeadLetters counts up to limit dead letters of each scope. It is bounded.
	CountDeadLetters(ctx context.Context, e Executor, scopes []Scope, limit int64) ([]int64, error)

	// DeadLetters returns up to limit dead letters that follow a position, in the order of their last failure, source,
	// event ID and hash. The zero position is the beginning. It is bounded.
	DeadLetters(ctx context.Context, e Executor, scope Scope, order Order, after Position, limit int) ([]MessageSummary, error)

	// PendingAfter returns up to limit pending messages that follow a position, in the order of their next attempt. The
	// scope must have a source.
	PendingAfter(ctx context.Context, e Executor, scope Scope, after Position, limit int) ([]MessageSummary, error)

	// Pending returns up to limit pending messages, in the order of their next attempt. It is bounded.
	Pending(ctx context.Context, e Executor, scope Scope, limit int) ([]MessageSummary, error)

	// HasPositions reports whether a message of any source has a position under an ordering key. It is bounded.
	HasPositions(ctx context.Context, e Executor, orderingKey string) (bool, error)

	// PendingInOrder returns up to limit pending messages of the scope's ordering key that follow a message, in the order of
	// their source, ordering position, event ID and hash. The zero position is the beginning. It is bounded.
	PendingInOrder(ctx context.Context, e Executor, scope Scope, after MessageID, position int64, limit int) ([]MessageSummary, error)

	// PendingWithoutPosition returns the messages that PendingInOrder omits, which are retried digest mismatches. Only
	// MySQL has an index for them. Other databases check every pending message of the scope.
	PendingWithoutPosition(ctx context.Context, e Executor, scope Scope) ([]MessageSummary, error)

	// Find returns up to limit messages whose event ID is that of key, or continues it after a space. An empty source
	// matches any. It is bounded.
	Find(ctx context.Context, e Executor, key Key, limit int) ([]MessageSummary, error)

	// Retry gives the messages of a batch all of their attempts, the first after delay, and returns their number. It clears
	// a SafeUntil that has passed, and the reason of a cancellation. It omits the messages that:
	//   - are due, or have had neither an attempt nor a pause since their last retry;
	//   - expired after batch.ExpiredBy;
	//   - are reserved beyond batch.ReservedUntil.
	Retry(ctx context.Context, e Executor, batch Batch, delay time.Duration) (int64, error)

	// AllowRetry counts a pause for the messages of a batch that an earlier retry has scheduled, so that Retry includes them.
	AllowRetry(ctx context.Context, e Executor, batch Batch) (int64, error)

	// Cancel turns the pending messages of a batch into dead letters, unless they are reserved beyond batch.ReservedUntil, and
	// returns their number. It puts CancelReason before their errors. A message whose retry was forced becomes expired again.
	Cancel(ctx context.Context, e Executor, batch Batch) (int64, error)

	// Discard deletes the dead letters of a batch, and returns their number.
	Discard(ctx context.Context, e Executor, batch Batch) (int64, error)
}

// ErrNoInbox means that the inbox table does not exist, which is normal for an application without an inbox.
var ErrNoInbox = errors.New("it does not exist")

// PreviousErrorLabel separates the error of a cancellation, a digest mismatch or a late call from the one that it has replaced.
const PreviousErrorLabel = "\n\nThe previous error was: "

// CancelReason is the error of a cancelled message. If the message had an error, that follows CancelPrefix instead.
const (
	CancelReason = "cancelled by an operator"
	CancelPrefix = CancelReason + PreviousErrorLabel
)

// AttemptError returns the text to store for an attempt's error. Only that text marks a message as cancelled, so a handler
// must not be able to produce it, for example by passing on the response of another service.
func AttemptError(text string) string {
	if strings.HasPrefix(strings.TrimSpace(text), CancelReason) {
		return "handler error: " + text
	}
	return text
}

// Scope limits a query of the inbox. A zero field matches every message.
type Scope struct {
	Source  string
	EventID string

	// Since and Until limit the time of the last failure. Only Since is inclusive.
	Since time.Time
	Until time.Time

	OrderingKey string

	// Failed selects the messages that have a time of failure, which the index of pending messages contains.
	Failed bool

	// HasError also selects those that were held after their failure, which clears that time. No index contains the error.
	HasError bool

	// NotDue omits the messages that are waiting for a worker. Only PendingAfter applies it.
	NotDue bool
}

// Order is the direction of a listing. Its values are SQL.
type Order string

// The orders.
const (
	OldestFirst Order = "ASC"
	NewestFirst Order = "DESC"
)

// Follows returns the operator that compares a later row of the listing with an earlier one.
func (o Order) Follows() string {
	if o == NewestFirst {
		return "<"
	}
	return ">"
}

// Position is the place of a message in a listing.
type Position struct {
	// RunAt is zero for a dead letter, and FailedAt is zero if no attempt has failed.
	RunAt    time.Time
	FailedAt time.Time

	MessageID
}

// MessageSummary is what operators see of a message, without its payload.
type MessageSummary struct {
	Position

	ReceivedAt time.Time
	Attempts   int64
	Pauses     int64
	LastError  string

	// Running reports that an attempt has recorded no result. Its reservation may be over.
	Running bool

	// ReadAt is when the server read the row.
	ReadAt time.Time

	// Expired reports that the message is past its SafeUntil.
	Expired   bool
	SafeUntil time.Time

	// OrderingKey is empty if the message has no order. OrderingPosition is zero if it holds nothing back.
	OrderingKey      string
	OrderingPosition int64

	// Held reports that a worker has postponed the message for another one of its sequence.
	Held bool
}

// Sequence returns the sequence of a message with an ordering key.
func (m MessageSummary) Sequence() Sequence {
	return Sequence{Source: m.Source, OrderingKey: m.OrderingKey}
}

const (
	// MaxBatchSize limits the rows that one statement of an operator changes. It keeps locks brief, and conditions within
	// SQLite's limit on the depth of expressions.
	MaxBatchSize = 250

	// BatchAttempts is how often such a statement is tried if it conflicts with another transaction.
	BatchAttempts = 10
)

// Batch is from 1 to MaxBatchSize messages that an operator has selected.
type Batch struct {
	Messages []MessageID

	// FailedBy is the latest of their last failures. A message that has failed since then is left unchanged, because its
	// new error may not match the selection.
	FailedBy time.Time

	// ExpiredBy is the latest SafeUntil that the operator has agreed to ignore. It is zero unless a retry is forced.
	ExpiredBy time.Time

	// ReservedUntil is the end of the latest reservation that the operator has agreed to end. It is normally zero.
	ReservedUntil time.Time
}

// SourceBacklog counts the messages of one source.
type SourceBacklog struct {
	Source  string
	Pending int64
	Dead    int64

	// Retrying is the number of pending messages that have failed before, and OldestRetrying the time since the first
	// of them was received.
	Retrying       int64
	OldestRetrying time.Duration

	// OldestPending is the time since a receipt, and OldestDead the time since a message became a dead letter.
	OldestPending time.Duration
	OldestDead    time.Duration

	// Overdue is how long the message that has been due the longest has waited for a worker.
	Overdue time.Duration

	// Capped reports that not every message was read, so that the counts and OldestPending are lower bounds.
	Capped bool
}

// A database needs a second or more to count a million messages. CountBacklog counts maxCounted of them, and after that
// minCounted of each source and state.
const (
	maxCounted = 100_000
	minCounted = 1000
)

// CountBacklog implements [InboxAdmin.Backlog]. count may stop after limit pending messages of a source, beginning with
// the one that is due first, and after as many dead letters, beginning with the oldest.
func CountBacklog(sources []string, count func(source string, limit int64) (SourceBacklog, error)) ([]SourceBacklog, error) {
	var backlog []SourceBacklog
	remaining := int64(maxCounted)
	for _, source := range sources {
		limit := max(remaining, minCounted)
		counted, err := count(source, limit+1)
		if err != nil {
			return nil, err
		}
		counted.Capped = max(counted.Pending, counted.Dead) > limit
		counted.Pending = min(counted.Pending, limit)
		counted.Retrying = min(counted.Retrying, limit)
		counted.Dead = min(counted.Dead, limit)

		total := counted.Pending + counted.Dead
		if total > 0 { // The source's last message may have just been processed.
			backlog = append(backlog, counted)
		}
		remaining -= total
	}
	return backlog, nil
}

// Age returns the time that has passed between at and now. It is zero if at is zero or in the future.
func Age(at, now time.Time) time.Duration {
	if at.IsZero() {
		return 0
	}
	return max(now.Sub(at), 0)
}
