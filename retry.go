package idempotency

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// permanentErrors are caused by the event or its response, rather than by the program or the database.
var permanentErrors = []error{ErrPermanent, ErrDigestMismatch, ErrInvalidKey, ErrInvalidResponse, ErrResponseTooLarge, errUndecodable}

// Retryable reports whether a later delivery of the same event could succeed.
//
// It returns false for nil, and for problems with the event or its response, which recur on every delivery:
// [ErrDigestMismatch], [ErrInvalidKey], [ErrInvalidResponse], [ErrResponseTooLarge], an error from [Permanent], and a
// stored response that does not decode.
//
// It returns true for everything else, including [ErrInFlight], [ErrOutcomeUnknown], and context, handler and database
// errors. That also covers programming errors such as [ErrNotRegistered], [ErrRefused] and [ErrSchema]: a deployment or
// a migration fixes them, so they should not cause a message to be dropped.
//
// A queue consumer should call [Decide] instead, which also distinguishes an outage from a failing message.
func Retryable(err error) bool {
	if err == nil {
		return false
	}
	if errors.Is(err, ErrOutcomeUnknown) {
		return true // This takes precedence over any permanent error in the chain.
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
// error value anywhere in the chain. It cannot distinguish a lost database connection from a lost connection to another
// service; [TransientError] can. A lost connection in a [WithBefore] function is attributed to another service.
func Transient(err error) bool {
	if errors.As(err, new(serviceError)) {
		return false
	}
	if errors.Is(err, ErrOutcomeUnknown) {
		return true
	}
	return slices.ContainsFunc(backends.Dialects(), func(dialect store.Dialect) bool { return dialect.IsTransient(err) })
}

// TransientError returns the transient database error that made the handler of ctx fail with err, or nil. It tracks the
// errors of the handler's statements, so it works even if the handler returned a different error. An error from another
// kind of database, or a lost connection to another service, does not count: that service's work must not be repeated
// immediately.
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
