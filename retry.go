package idempotency

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// permanent are the errors that are about the event itself, or its answer, and not about the program or the database.
var permanent = []error{ErrDigestMismatch, ErrInvalidKey, ErrInvalidResponse, ErrResponseTooLarge, errUndecodable}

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
	for _, lasting := range permanent {
		if errors.Is(err, lasting) {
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
	return errors.Is(err, ErrOutcomeUnknown) || slices.ContainsFunc(backends.Dialects(), func(s store.Dialect) bool { return s.IsTransient(err) })
}

// TransientError returns the transient database error that made the handler of ctx fail with err, or nil. It knows the
// errors of the handler's statements, even if the handler has replaced them. An error from another kind of database,
// or a lost connection to another service, does not count: that service's work must not be repeated immediately.
func TransientError(ctx context.Context, err error) error {
	s := txscope.FromContext(ctx)
	candidates := backends.Dialects()
	if s != nil {
		candidates = []store.Dialect{s.Dialect}
	}
	if slices.ContainsFunc(candidates, func(server store.Dialect) bool { return server.IsFromServer(err) && server.IsTransient(err) }) {
		return err
	}
	if s == nil {
		return nil
	}
	// A statement may have bypassed GORM. If a connection was lost, one more statement shows whether it is the handler's.
	if s.TransientError() == nil && s.Tx != nil && Transient(err) {
		s.Tx.Exec("SELECT 1")
	}
	return s.TransientError()
}
