package store

import (
	"context"
	"time"
)

// FailureLog is the table of failed deliveries. A failed delivery leaves no key, so it is recorded there.
type FailureLog interface {
	FailureWriter

	// DeleteObsoleteFailures deletes the failures that exceed [MaxFailures], have expired or are resolved, in short
	// transactions. It may skip a row that is being written.
	DeleteObsoleteFailures(ctx context.Context, runInTx TxRunner, retentions Retentions) error

	// Reason describes an error of the database server without any text that may quote a payload. That includes a lost
	// connection, if the server ends sessions without a message. It returns "" for other errors.
	Reason(err error) string
}

// FailureWriter is the part of a [FailureLog] that adds failures.
type FailureWriter interface {
	// WriteFailures adds failures with distinct keys, in the given order, with one statement.
	WriteFailures(ctx context.Context, q Querier, failures []Failure) error

	// TrimFailures deletes the oldest rows if the table is over its limit, and returns their number.
	TrimFailures(ctx context.Context, q Querier) (int64, error)

	// WithLockTimeout returns q with a limit, enforced by the server, on the lock waits of the two methods above.
	WithLockTimeout(q Querier, timeout time.Duration) Querier

	// IsTableInaccessible reports whether a statement failed because the table or a privilege is missing.
	IsTableInaccessible(err error) bool

	// IsTransient reports whether a statement failed for a transient reason, such as a lost connection.
	IsTransient(err error) bool

	// HasRowLocks and IsMock are those of the [Store].
	HasRowLocks() bool
	IsMock() bool
}

const (
	// MaxFailures is how many events the table keeps. The oldest are deleted first.
	MaxFailures = 100_000

	// FailureBatchSize is how many rows one search for failures to delete returns.
	FailureBatchSize = 5000
)

// MismatchReason is the reason that is stored for a digest mismatch. Queries compare stored rows with it, so it must
// never change.
const MismatchReason = "event id reused with another payload"

// OtherEndpointReason is the reason that is stored for [ErrOtherEndpoint]. Like MismatchReason, it must never change.
const OtherEndpointReason = "another endpoint of this source has processed the event; " +
	"if it does the same work, or the secret was replaced, set Sender.ShareKeys; otherwise give each endpoint its own Sender.Source"

// KeyRejections lists, in SQL, the reasons with which an event's own key rejects a delivery. That key does not resolve them.
const KeyRejections = "('" + MismatchReason + "', '" + OtherEndpointReason + "')"

// TextOmittedNote ends the reason of a failure whose error may quote a payload.
const TextOmittedNote = " (message not stored; see the application's log, or set Config.StoreErrorText)"

// Failure is one or more failed deliveries of an event.
type Failure struct {
	Key    Key
	Times  int64
	First  time.Time
	Last   time.Time
	Reason string

	// KeyChecked means that the delivery claimed the key or compared its digest. Other failures, such as a cancelled
	// duplicate, do not replace one of KeyRejections, which would remove the event from the list.
	KeyChecked bool
}

// Add merges a failure of the same event that was recorded later.
func (f *Failure) Add(later Failure) {
	f.Times += later.Times
	rejectedByKey := f.Reason == MismatchReason || f.Reason == OtherEndpointReason
	if rejectedByKey && !later.KeyChecked {
		return
	}
	f.Reason = later.Reason
	f.KeyChecked = f.KeyChecked || later.KeyChecked
	if later.Last.After(f.Last) {
		f.Last = later.Last
	}
}
