package verdict

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// Decision is what a queue consumer should do with a message.
type Decision string

// The root package exports these decisions, and documents them for users.
const (
	Ack        Decision = "ack"
	Retry      Decision = "retry"
	Pause      Decision = "pause"
	DeadLetter Decision = "dead_letter"
)

// Decide implements idempotency.Decide.
func Decide(err error) Decision {
	switch {
	case err == nil:
		return Ack
	case errors.Is(err, store.ErrOutcomeUnknown):
		return Pause
	case IsSkip(err):
		return Ack
	case hasInvalidSource(err) && !errors.Is(err, ErrPermanent):
		return Pause
	case !Retryable(err):
		return DeadLetter
	case isUnrelatedToEvent(err):
		return Pause
	}
	return Retry
}

// hasInvalidSource reports whether the first invalid key in err has an invalid source. A later one must not pause an event
// whose own ID is invalid.
func hasInvalidSource(err error) (invalid bool) {
	errtree.Any(err, func(err error) bool {
		isSentinel := errors.Is(ErrInvalidKey, err)
		isWrapper := len(errtree.Wrapped(err)) > 0
		isKeyError := errors.Is(err, ErrInvalidKey) && !isSentinel && !isWrapper
		invalid = isKeyError && errors.Is(err, ErrInvalidSource)
		return isKeyError
	})
	return invalid
}

// permanentErrors are caused by the event or its stored row. A response that cannot be stored is not among them, because a fix of
// the program recovers its event.
var permanentErrors = []error{ErrPermanent, ErrDigestMismatch, ErrInvalidKey, ErrUndecodable}

// Retryable reports whether a later delivery of the event could succeed. An unknown outcome takes precedence over any permanent
// error in the chain.
func Retryable(err error) bool {
	return errors.Is(err, store.ErrOutcomeUnknown) || (err != nil && !isAny(err, permanentErrors))
}

// IsRejection reports whether a consumer would discard an event that has this error. With an unknown outcome, an error can be
// retryable and still match ErrPermanent.
func IsRejection(err error) bool { return !Retryable(err) || IsFinal(err) }

// IsFinal reports whether a handler means to end its event's retries with err.
func IsFinal(err error) bool { return errors.Is(err, ErrSkip) || errors.Is(err, ErrPermanent) }

// pauseErrors are the errors that do not depend on the event.
var pauseErrors = []error{
	store.ErrInFlight,
	ErrPostponed,
	context.Canceled,
	store.ErrSchema,
	ErrNotRegistered,
	ErrInvalidConfig,
	store.ErrUnsupported,
}

// isUnrelatedToEvent reports whether err is known not to be caused by the event. When in doubt it must return false,
// because a consumer retries such an error indefinitely. That rules out [Transient], which is also true for
// io.ErrUnexpectedEOF from a JSON decoder.
func isUnrelatedToEvent(err error) bool {
	if errors.As(err, new(unrelatedError)) {
		return true
	}
	if errors.Is(err, ErrRefused) { // The handler may send the statement for only some events, whatever else err matches.
		return false
	}
	if isAny(err, pauseErrors) {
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

// Transient implements idempotency.Transient.
func Transient(err error) bool {
	if errors.As(err, new(serviceError)) {
		return false
	}
	if errors.Is(err, store.ErrOutcomeUnknown) || errors.Is(err, store.ErrClaimBlocked) {
		return true
	}
	return slices.ContainsFunc(backends.Dialects(), func(dialect store.Dialect) bool { return dialect.IsTransient(err) })
}

// IsTransientOnServer reports whether a database has itself reported a transient failure. Unlike a lost connection, that cannot
// come from another service.
func IsTransientOnServer(database store.Dialect, err error) bool {
	return database.IsFromServer(err) && database.IsTransient(err)
}

// IsOutage reports whether err, which is not a handler's, means that the database cannot do the work at the moment.
func IsOutage(err error) bool { return Transient(err) || Decide(err) == Pause }

// Severity ranks the errors of a batch. ErrPostponed ranks low, because it is the consequence of another error.
func Severity(err error) int {
	switch {
	case IsSkip(WithoutJoin(err)):
		return 0
	case errors.Is(err, ErrPostponed):
		return 1
	case !Retryable(err):
		return 2
	}
	return 3
}

func isAny(err error, targets []error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}
