package idempotency

import (
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// Errors to compare with [errors.Is]. After an error nothing of the call is in the database, unless the error says
// otherwise. In a transaction of your own you can go on, unless the connection broke: then your transaction is rolled
// back too.
var (
	// ErrInFlight: another delivery of this event holds its key and has not committed. Let the sender deliver again
	// later: answer 503 with Retry-After to a webhook, 409 to a client that sent an Idempotency-Key.
	ErrInFlight = delivery.ErrInFlight

	// ErrSkip is for a handler to return, if the event is somebody else's. Nothing is stored, so that another delivery
	// can take effect.
	ErrSkip = errors.New("idempotency: the handler has left this event to somebody else")

	// ErrDigestMismatch: the event's id was used before with another payload. See [DigestMismatchError].
	ErrDigestMismatch = errors.New("idempotency: event id reused with another payload")

	// ErrInvalidKey: the source or event id cannot be a key. See [InvalidKeyError].
	ErrInvalidKey = errors.New("idempotency: invalid key")

	// ErrInvalidConfig: a field of [Config] or [SweeperConfig], or an [Option], cannot be used. See [ConfigError].
	ErrInvalidConfig = errors.New("idempotency: invalid configuration")

	// ErrInvalidResponse: the handler's answer cannot be stored, and nothing of it was.
	ErrInvalidResponse = errors.New("idempotency: invalid response")

	// ErrResponseTooLarge: the answer exceeds Config.MaxResponseBytes. It will be as large at the next delivery, so
	// redelivery does not help: store a reference to the data instead, or raise the limit.
	ErrResponseTooLarge = errors.New("idempotency: response too large, at every delivery of this event")

	// ErrAlreadyResponded: Respond was called twice in one scope, or inside DoValue, whose value is the answer, or
	// inside DoBatch, whose events have none.
	ErrAlreadyResponded = errors.New("idempotency: already responded")

	// ErrRefused: a statement inside a handler would have outlived the handler's rollback, or ended its transaction,
	// and did not run. The delivery fails, whatever the handler returns. See [RefusedError].
	ErrRefused = errors.New("idempotency: statement refused inside a handler")

	// ErrReentrant: the handler called Do or Forget for the very key it is holding.
	ErrReentrant = delivery.ErrReentrant

	// ErrNoScope: the handle is not inside a handler, so there is nothing to respond to or to commit.
	ErrNoScope = errors.New("idempotency: not inside a handler: use the tx that the handler was given")

	// ErrNotRegistered: the plugin is not registered on this database: db.Use(idempotency.New(idempotency.Config{})).
	ErrNotRegistered = errors.New("idempotency: plugin not registered on this database: db.Use(idempotency.New(idempotency.Config{}))")

	// ErrSchema: the table is missing, or is not what the migrations create. The error says what to run.
	ErrSchema = store.ErrSchema

	// ErrUnsupported: the handle or the request is of a kind that the promise cannot be kept with. It wraps
	// [errors.ErrUnsupported].
	ErrUnsupported = store.ErrUnsupported

	// ErrOutcomeUnknown: COMMIT was sent and its answer never came, or the handler ended the transaction itself. The
	// delivery may have taken effect or not; the next one finds out, and will not repeat it. It is joined with its
	// cause.
	ErrOutcomeUnknown = store.ErrOutcomeUnknown

	// ErrHandlerTimeout means that the handler exceeded Config.HandlerTimeout. Its transaction was rolled back, also if
	// it was the caller's. It wraps [context.DeadlineExceeded].
	ErrHandlerTimeout = store.ErrHandlerTimeout

	// ErrKeyNotFound: no committed row has this key.
	ErrKeyNotFound = store.ErrKeyNotFound
)

// DigestMismatchError says which event came back with another payload. It never contains either payload.
// errors.Is(err, [ErrDigestMismatch]) is true for it.
type DigestMismatchError struct {
	Source    string
	EventID   string
	Scheme    string    // the name of the digest that differs
	ClaimedAt time.Time // when the first payload was claimed
}

func (e *DigestMismatchError) Error() string {
	return fmt.Sprintf("%v: %v, first claimed at %s, digest %s; if some fields change between deliveries, "+
		"list them in webhook.Sender.Ignore, or for Do in a JSONDigest (Config.Sources, SourceConfig.Digest)",
		ErrDigestMismatch, store.Key{Source: e.Source, EventID: e.EventID}, e.ClaimedAt.UTC().Format(time.RFC3339), e.Scheme)
}

// Is makes errors.Is(err, ErrDigestMismatch) true.
func (e *DigestMismatchError) Is(target error) bool { return target == ErrDigestMismatch }

// InvalidKeyError says which half of the key is unusable and why. errors.Is(err, [ErrInvalidKey]) is true for it.
type InvalidKeyError struct {
	Field  string // "source" or "event id"
	Reason string
}

func (e *InvalidKeyError) Error() string {
	return fmt.Sprintf("%v: %s %s", ErrInvalidKey, e.Field, e.Reason)
}

// Is makes errors.Is(err, ErrInvalidKey) true.
func (e *InvalidKeyError) Is(target error) bool { return target == ErrInvalidKey }

// ConfigError names the field of [Config] or [SweeperConfig], or the option, that cannot be used.
// errors.Is(err, [ErrInvalidConfig]) is true for it.
type ConfigError struct {
	Field  string // "Retention", "Sources[\"stripe\"].RetryHorizon", "WithWait", …
	Reason string
}

func (e *ConfigError) Error() string {
	return fmt.Sprintf("%v: %s %s", ErrInvalidConfig, e.Field, e.Reason)
}

// Is makes errors.Is(err, ErrInvalidConfig) true.
func (e *ConfigError) Is(target error) bool { return target == ErrInvalidConfig }

// RefusedError says which statement of a handler was refused, where it stands, and why. errors.Is(err, [ErrRefused]) is
// true for it.
type RefusedError struct {
	Source    string // of the key that the handler holds
	EventID   string
	Operation string // "create", "update", "delete", "raw", "row", "query" or "idempotent"
	Table     string // "" where it cannot be told
	Caller    string // file:line outside of GORM and this library, "" where there is none
	Reason    string
}

func (e *RefusedError) Error() string {
	what := e.Operation
	if e.Table != "" {
		what += " on " + e.Table
	}
	if e.Caller != "" {
		what += " at " + e.Caller
	}
	return fmt.Sprintf("%v: %s, in the handler of %v: %s", ErrRefused, what, store.Key{Source: e.Source, EventID: e.EventID}, e.Reason)
}

// Is makes errors.Is(err, ErrRefused) true.
func (e *RefusedError) Is(target error) bool { return target == ErrRefused || e.wasUnsupported(target) }

func reentrantError(key store.Key) error { return fmt.Errorf("%w: %v", ErrReentrant, key) }

// hiddenCauseError hides a cause whose text may quote an answer: errors.As still finds it, and logs do not show it.
type hiddenCauseError struct {
	error
	cause error
}

func withHiddenCause(err, cause error) error { return hiddenCauseError{error: err, cause: cause} }

func (e hiddenCauseError) Unwrap() []error { return []error{e.error, e.cause} }

// errUndecodable: a stored body does not decode into what the caller wants, and is the same at every delivery.
var errUndecodable = errors.New("idempotency: the answer's body does not decode")

func rejectionError(key store.Key, operation, table, reason string) error {
	return &RefusedError{
		Source:    key.Source,
		EventID:   key.EventID,
		Operation: operation,
		Table:     table,
		Caller:    gormconn.Line(gormconn.Callers()),
		Reason:    reason,
	}
}

// rejectForeignCall refuses a call of ours on another database, or in another transaction, than the handler's that it
// comes from.
func rejectForeignCall(handler *txscope.Scope) error {
	return handler.Reject("idempotent", handler.Key.Table, handler.ForeignWriteReason())
}
