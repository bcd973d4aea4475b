package idempotency

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
)

// Decision is what a queue consumer should do with a message. Its values are suitable as metric labels.
type Decision string

// The results of [Decide].
const (
	// Ack means that the message has been processed, now or earlier, or that the handler returned [ErrSkip].
	Ack Decision = "ack"

	// Retry means that the handler failed. Count the attempt, retry after a backoff, and dead-letter the message once
	// it reaches your limit.
	Retry Decision = "retry"

	// Pause means that the message is not the cause of the failure. Retry after a backoff, and do not count the attempt.
	Pause Decision = "pause"

	// DeadLetter means that no retry can succeed. Move the message to a dead-letter queue, and then acknowledge it.
	DeadLetter Decision = "dead_letter"
)

// Decide returns what a queue consumer should do with a message. err is the error of [Do] or [DoValue], the Err of a
// [BatchResult], or the error of a transaction that wraps such a call. The error of [DoBatch] itself is only a summary,
// and does not apply to each of its messages. See docs/queues.md.
//
//   - [Ack] for nil and [ErrSkip].
//   - [DeadLetter] for an error from [Permanent], an invalid event ID, and the other errors that are not [Retryable].
//   - [Pause] if the database is unavailable, or a statement failed with a deadlock or a lock timeout. Also for
//     [ErrInFlight], [ErrOutcomeUnknown], [ErrPostponed], [context.Canceled], and the errors that need a migration or a
//     deployment: [ErrSchema], [ErrNotRegistered], [ErrInvalidConfig], [ErrUnsupported] and an invalid source.
//   - [Retry] for any other error, including [ErrHandlerTimeout] and the failure of an HTTP request.
//
// An outage that begins while the handler runs can result in one Retry, if the handler's error does not identify the
// database. Allow at least two attempts.
func Decide(err error) Decision {
	switch {
	case err == nil:
		return Ack
	case errors.Is(err, ErrOutcomeUnknown):
		return Pause
	case errors.Is(err, ErrSkip):
		return Ack
	case hasInvalidSource(err):
		return Pause
	case !Retryable(err):
		return DeadLetter
	case isUnrelatedToEvent(err):
		return Pause
	}
	return Retry
}

// hasInvalidSource reports a mistake in the consumer's configuration, which would dead-letter every message.
func hasInvalidSource(err error) bool {
	var invalid *InvalidKeyError
	return errors.As(err, &invalid) && invalid.Field == "source" && !errors.Is(err, ErrPermanent)
}

// pauseErrors are the errors that do not depend on the event.
var pauseErrors = []error{
	ErrInFlight,
	ErrPostponed,
	context.Canceled,
	ErrSchema,
	ErrNotRegistered,
	ErrInvalidConfig,
	ErrUnsupported,
}

// isUnrelatedToEvent reports whether err is known not to be caused by the event. When in doubt it must return false,
// because a consumer retries such an error indefinitely. That rules out [Transient], which is also true for
// io.ErrUnexpectedEOF from a JSON decoder.
func isUnrelatedToEvent(err error) bool {
	if errors.As(err, new(unrelatedError)) {
		return true
	}
	if slices.ContainsFunc(pauseErrors, func(target error) bool { return errors.Is(err, target) }) {
		return true
	}
	return isDatabaseUnavailable(err) && !errors.Is(err, errLargeStatement)
}

func isDatabaseUnavailable(err error) bool {
	if errors.As(err, new(serviceError)) {
		return false
	}
	return slices.ContainsFunc(backends.Dialects(), func(dialect store.Dialect) bool { return dialect.IsUnavailable(err) })
}

// markUnrelated makes Decide pause for an error that the event did not cause. It wraps the error only if it must.
func markUnrelated(err error) error {
	if Decide(err) != Retry {
		return err
	}
	return unrelatedError{error: err}
}

type unrelatedError struct{ error }

func (e unrelatedError) Unwrap() error { return e.error }
