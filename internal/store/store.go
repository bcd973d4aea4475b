// Package store is the seam between the protocol and a database.
package store

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// Key identifies an event. It is compared byte for byte: no trimming, folding or normalising.
type Key struct {
	Source  string
	EventID string
}

func (k Key) String() string { return fmt.Sprintf("event %q of source %q", k.EventID, k.Source) }

// Response is what a handler responds, or a row holds. The zero Status means that the handler did not respond.
type Response struct {
	Status int
	Header map[string][]string // nil: implied by the body, which is JSON if there is one
	Body   []byte
}

// Row is what the protocol needs of a key's row.
type Row struct {
	Digest    []byte
	Response  Response
	ClaimedAt time.Time
	Complete  bool // false: other code than the library wrote the row, and left completed_at null
}

// Clone returns a copy for another caller, who may change the answer.
func (r Row) Clone() *Row {
	r.Response.Body, r.Response.Header = bytes.Clone(r.Response.Body), maps.Clone(r.Response.Header)
	for name, values := range r.Response.Header {
		r.Response.Header[name] = slices.Clone(values)
	}
	return &r
}

// Record is all of a key's row.
type Record struct {
	Digest                 []byte
	Status                 *int16
	Header                 json.RawMessage
	Body                   []byte
	ClaimedAt              time.Time
	CompletedAt, ExpiresAt *time.Time
}

// Call is a call of Do, as a database has to know it.
type Call struct {
	Logger    logger.Interface
	Retention time.Duration // of the key
	Asks      bool          // for the answer, and must not claim the key

	Pool  gorm.ConnPool      // that the handle was opened with
	Conn  gorm.ConnPool      // the pool, or the transaction that the call has joined
	Level sql.IsolationLevel // LevelDefault: that of the connection, or of the caller's transaction

	// Of a standalone call.
	Limit     time.Duration // of a transaction whose context has no deadline; 0: none
	Until     *time.Time    // the end of its wait for other transactions, which moves after WithBefore
	Pipelined bool          // the pool's connections heed the marks of the package pipelined

	// Of a joined one: it begins the part of the transaction that is the call's.
	Open func() (*sql.Tx, error)
}

// MaxBatch is how many keys a batch claims in one transaction. On PostgreSQL each takes two locks, and by its default
// settings a server has room for about 12,000.
const MaxBatch = 500

// Beginner begins transactions for one delivery.
type Beginner interface {
	// Begin begins a transaction of the delivery's own, or a part of one. A claim or a look-up follows at once.
	Begin(ctx context.Context) (Tx, error)
}

// Tx is a transaction.
type Tx interface {
	// Claim inserts the key. won is false if another delivery has it.
	Claim(key Key, digest []byte) (claimedAt time.Time, won bool, err error)

	// Find returns the committed row of a key, or nil.
	Find(key Key) (*Row, error)

	// ClaimBatch claims keys of a source, and calls won for each that was free. ids are sorted, and digests are one
	// behind the other, equally long.
	ClaimBatch(source string, ids []string, digests []byte, won func(id string, claimedAt time.Time)) error

	// FindBatch calls found for each of the keys that has a committed row.
	FindBatch(source string, ids []string, found func(id string, row Row)) error

	// Connection is what the handler's statements run on.
	Connection() gorm.ConnPool

	// Commit stores the answer and ends the transaction. An error means that nothing was kept, or wraps ErrOutcomeUnknown.
	Commit(key Key, answer Response) error

	// Rollback undoes everything, unless Commit has ended the transaction. An error means that somebody else has ended
	// the transaction, or that what was done may still be there.
	Rollback() error
}

// Sweep deletes keys whose end has come.
type Sweep interface {
	// Prepare makes sure that the table is ours, and finds out what it consists of.
	Prepare(ctx context.Context) error

	// Delete deletes at most limit keys, in a transaction that does nothing else, and says whether there may be more. Not
	// free: another sweeper is at work on the table.
	Delete(ctx context.Context, limit int64) (deleted int64, more, free bool, err error)

	// ResetCursor has the next sweep look for all keys again.
	ResetCursor()
}

// TxRunner runs statements in one transaction.
type TxRunner func(ctx context.Context, readOnly bool, fc func(Executor) error) error

// ErrSchema is what every error satisfies that tells of an unusable table.
var ErrSchema = errors.New("idempotency: the table of keys is missing or unusable")

// MigrateHint ends every message about a missing or outdated table.
const MigrateHint = `run the migrations ("idempotency migrate export DIR" and "goose up", or "idempotency migrate up", or migrations.Up)`

// ErrOutcomeUnknown: COMMIT was sent, and nobody knows whether it took place.
var ErrOutcomeUnknown = errors.New("idempotency: outcome of commit unknown")

// ErrHandlerTimeout means that a handler ran too long and its transaction was rolled back.
var ErrHandlerTimeout = fmt.Errorf("idempotency: the handler exceeded Config.HandlerTimeout and was rolled back: %w", context.DeadlineExceeded)

// ErrRetryTx is wrapped by the error of a claim or a look-up that a new transaction can mend, such as a serialization
// failure.
var ErrRetryTx = errors.New("start over")

// RetryTx marks an error as ErrStartOver. It says what it said.
func RetryTx(err error) error { return retryTxError{err} }

type retryTxError struct{ error }

func (e retryTxError) Unwrap() error      { return e.error }
func (retryTxError) Is(target error) bool { return target == ErrRetryTx }

// ErrUnsupported wraps errors.ErrUnsupported.
var ErrUnsupported error = unsupported{}

type unsupported struct{}

func (unsupported) Error() string { return "idempotency: unsupported" }
func (unsupported) Unwrap() error { return errors.ErrUnsupported }

// Unsupported says with what the promise cannot be kept.
func Unsupported(reason string) error { return fmt.Errorf("%w: %s", ErrUnsupported, reason) }
