package verdict

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// ErrSkip both rolls a delivery back and acknowledges it. This file keeps it from doing that to anything but the event
// that was skipped.

// ErrSkipDiscardsEvents replaces a skip that would acknowledge the events of inner calls.
var ErrSkipDiscardsEvents = errors.New("idempotency: the handler returned ErrSkip after an inner call did, " +
	"which rolled back other events that had succeeded; continue with the next event when an inner call returns ErrSkip")

// IsSkip reports whether err is ErrSkip, and is not joined with a failure.
func IsSkip(err error) bool { return errors.Is(err, ErrSkip) && len(failuresBesideSkip(err)) == 0 }

// failuresBesideSkip returns the errors that err joins with ErrSkip, or err itself if it has no ErrSkip.
func failuresBesideSkip(err error) []error {
	if err == nil {
		return nil
	}
	if !errors.Is(err, ErrSkip) {
		return []error{err}
	}
	isFormatted := reflect.TypeOf(err) == formattedErrorsType
	var failures []error
	for _, wrapped := range errtree.Wrapped(err) {
		failures = append(failures, failuresBesideSkip(wrapped)...)
		if isFormatted && len(failures) == 0 {
			break // The first error is a skip, so the others are its reasons.
		}
	}
	return failures
}

// formattedErrorsType is the type that fmt.Errorf returns for several %w verbs. Such an error is one error and its causes,
// whereas errors.Join lists independent ones.
var formattedErrorsType = reflect.TypeOf(fmt.Errorf("%w: %w", ErrSkip, ErrSkip))

// InnerCalls is what happened to the calls that joined a handler's transaction. They return their handlers' errors
// unchanged, so the value of an ErrSkip does not tell which call it came from.
type InnerCalls struct {
	skipped atomic.Bool

	// executed stays set after a rollback to a savepoint, because the skip may have caused that rollback.
	executed atomic.Bool

	// mu guards returned, which has the errors of the calls, including their skips.
	mu       sync.Mutex
	returned []error
}

// RecordExecuted is called when an inner call has processed its event.
func (inner *InnerCalls) RecordExecuted() { inner.executed.Store(true) }

// RecordError is called with each error of an inner call.
func (inner *InnerCalls) RecordError(err error) {
	inner.mu.Lock()
	defer inner.mu.Unlock()
	inner.returned = append(inner.returned, err)
}

// RecordSkipped is called when an inner call's handler has skipped its event.
func (inner *InnerCalls) RecordSkipped() { inner.skipped.Store(true) }

// Skipped reports whether an inner call's handler has skipped its event.
func (inner *InnerCalls) Skipped() bool { return inner.skipped.Load() }

// failuresIn returns the inner calls' failures that err wraps. They are not the reasons of a skip, although a loop that
// collects its errors with fmt.Errorf makes them look so.
func (inner *InnerCalls) failuresIn(err error) []error {
	if inner.hasReturned(err) {
		return failuresBesideSkip(err)
	}
	var failures []error
	for _, wrapped := range errtree.Wrapped(err) {
		failures = append(failures, inner.failuresIn(wrapped)...)
	}
	return failures
}

// hasReturned reports whether a call has returned err itself. If err is not comparable, such as a slice of validation
// errors, any error of its type counts.
func (inner *InnerCalls) hasReturned(err error) bool {
	inner.mu.Lock()
	defer inner.mu.Unlock()
	if reflect.ValueOf(err).Comparable() {
		return slices.Contains(inner.returned, err)
	}
	return slices.ContainsFunc(inner.returned, func(other error) bool { return reflect.TypeOf(other) == reflect.TypeOf(err) })
}

// replaceSkip returns the failure that replaces a handler's ErrSkip, if acknowledging the delivery would hide a failure or
// lose other events. Otherwise it returns nil.
func (inner *InnerCalls) replaceSkip(err error) error {
	if !errors.Is(err, ErrSkip) {
		return nil
	}
	if !IsSkip(err) {
		return WithoutSkip(err)
	}
	if !inner.skipped.Load() {
		return nil
	}
	if inner.executed.Load() {
		return fmt.Errorf("%w: %w", ErrSkipDiscardsEvents, &unskippedError{original: err})
	}
	if hidden := inner.failuresIn(err); len(hidden) > 0 {
		return &unskippedError{original: err, failures: hidden}
	}
	return nil
}

// WithoutSkip returns an error that no longer matches ErrSkip, but still matches everything else.
func WithoutSkip(err error) error {
	return &unskippedError{original: err, failures: failuresBesideSkip(err)}
}

type unskippedError struct {
	Mark

	original error

	// failures are the errors that were joined with ErrSkip.
	failures []error
}

func (e *unskippedError) Error() string   { return e.original.Error() }
func (e *unskippedError) Unwrap() []error { return slices.Clone(e.failures) }
func (e *unskippedError) Is(target error) bool {
	return target != ErrSkip && errors.Is(e.original, target)
}
func (e *unskippedError) As(target any) bool { return errors.As(e.original, target) }
