package idempotency

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// permanentErrors are the errors that are about the event itself, or its answer, and not about the program or the database.
var permanentErrors = []error{ErrDigestMismatch, ErrInvalidKey, ErrInvalidResponse, ErrResponseTooLarge, errUndecodable}

// Retryable reports whether a later delivery of the same event has a chance. It is false for nil, and for what is wrong
// with the event or its answer, which the same event meets each time: [ErrDigestMismatch], [ErrInvalidKey],
// [ErrInvalidResponse], [ErrResponseTooLarge], and a stored answer that does not decode. It is true for everything
// else: for [ErrInFlight], [ErrOutcomeUnknown] and an ended context; for the handler's own errors and the database's;
// and for mistakes in the program, such as [ErrNotRegistered], [ErrRefused] and [ErrSchema], which a deployment or
// a migration mends, and for which no message should be given up.
//
// A consumer lets a message come back when it is true, and puts it with the dead letters, and an alert, when it is
// false.
func Retryable(err error) bool {
	if err == nil {
		return false
	}
	if errors.Is(err, ErrOutcomeUnknown) {
		return true // whatever else was wrong
	}
	for _, permanent := range permanentErrors {
		if errors.Is(err, permanent) {
			return false
		}
	}
	return true
}

// Transient reports whether err is a transient database failure, so that an immediate retry may succeed: a deadlock, a
// lock timeout, a serialization failure, a lost connection, a restart or an unknown outcome. It looks for a driver's
// error value anywhere in the chain. It cannot tell whose connection was lost; [TransientError] can. A lost
// connection in a [WithBefore] function is taken to be another service's.
func Transient(err error) bool {
	if errors.As(err, new(serviceError)) {
		return false
	}
	if errors.Is(err, ErrOutcomeUnknown) {
		return true
	}
	return slices.ContainsFunc(backends.Dialects(), func(dialect store.Dialect) bool { return dialect.IsTransient(err) })
}

// TransientError returns the transient database error that made the handler of ctx fail with err, or nil. It knows the
// errors of the handler's statements, even if the handler has replaced them. An error from another kind of database,
// or a lost connection to another service, does not count: that service's work must not be repeated immediately.
func TransientError(ctx context.Context, err error) error {
	scope := txscope.FromContext(ctx)
	candidates := backends.Dialects()
	if scope != nil {
		candidates = []store.Dialect{scope.Dialect}
	}
	isTransientServerError := func(dialect store.Dialect) bool { return dialect.IsFromServer(err) && dialect.IsTransient(err) }
	if slices.ContainsFunc(candidates, isTransientServerError) {
		return err
	}
	if scope == nil {
		return nil
	}
	// A statement may have bypassed GORM. If a connection was lost, one more statement shows whether it is the handler's.
	needsProbe := scope.TransientError() == nil && scope.Tx != nil && Transient(err)
	if needsProbe {
		scope.Tx.Exec("SELECT 1")
	}
	return scope.TransientError()
}
