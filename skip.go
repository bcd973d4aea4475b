package idempotency

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// ErrSkip both rolls a delivery back and acknowledges it. This file keeps it from doing that to anything but the event
// that was skipped.

var errSkipDiscardsEvents = errors.New("idempotency: the handler returned ErrSkip after an inner call did, " +
	"which rolled back other events that had succeeded; continue with the next event when an inner call returns ErrSkip")

// isSkip reports whether err is ErrSkip, and is not joined with a failure.
func isSkip(err error) bool { return errors.Is(err, ErrSkip) && len(failuresBesideSkip(err)) == 0 }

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

// innerCalls is what happened to the calls that joined a handler's transaction. They return their handlers' errors
// unchanged, so the value of an ErrSkip does not tell which call it came from.
type innerCalls struct {
	skipped atomic.Bool

	// executed stays set after a rollback to a savepoint, because the skip may have caused that rollback.
	executed atomic.Bool

	// mu guards returned, which has the errors of the calls, including their skips.
	mu       sync.Mutex
	returned []error
}

// failuresIn returns the inner calls' failures that err wraps. They are not the reasons of a skip, although a loop that
// collects its errors with fmt.Errorf makes them look so.
func (inner *innerCalls) failuresIn(err error) []error {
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
func (inner *innerCalls) hasReturned(err error) bool {
	inner.mu.Lock()
	defer inner.mu.Unlock()
	if reflect.ValueOf(err).Comparable() {
		return slices.Contains(inner.returned, err)
	}
	return slices.ContainsFunc(inner.returned, func(other error) bool { return reflect.TypeOf(other) == reflect.TypeOf(err) })
}

// reportToEnclosingCall records the result of a joined call with the handler that made it, if there is one.
func (c *call) reportToEnclosingCall(result delivery.Result) {
	enclosing := txscope.OwnerOf(c.scope.Parent)
	if enclosing == nil {
		return
	}
	inner := &enclosing.Owner.(*call).inner
	switch {
	case result.Outcome == delivery.Executed:
		inner.executed.Store(true)
	case isSkip(result.Err):
		inner.skipped.Store(true)
	}
}

// reportInnerError records the error of a call on db with the handler that made it, if there is one. It takes a handle
// because a call with an invalid key never has a scope.
func reportInnerError(db *gorm.DB, err error) {
	if err == nil || txscope.Idle() {
		return
	}
	if _, invalid := pluginOf(db); invalid != nil {
		return
	}
	subtx, _ := txscope.Find(db)
	enclosing := txscope.OwnerOf(subtx)
	if enclosing == nil {
		return
	}
	inner := &enclosing.Owner.(*call).inner
	inner.mu.Lock()
	defer inner.mu.Unlock()
	inner.returned = append(inner.returned, err)
}

// overruleSkip returns the failure that replaces a handler's ErrSkip, if acknowledging the delivery would hide a failure or
// lose other events. Otherwise it returns nil.
func (c *call) overruleSkip(err error) error {
	if !errors.Is(err, ErrSkip) {
		return nil
	}
	if failures := failuresBesideSkip(err); len(failures) > 0 {
		return &unskippedError{original: err, failures: failures}
	}
	if !c.inner.skipped.Load() {
		return nil
	}
	if c.inner.executed.Load() {
		return fmt.Errorf("%w: %w", errSkipDiscardsEvents, &unskippedError{original: err})
	}
	if hidden := c.inner.failuresIn(err); len(hidden) > 0 {
		return &unskippedError{original: err, failures: hidden}
	}
	c.warnOfInnerSkip()
	return nil
}

// AcknowledgeInnerSkip implements txscope.Owner.
func (c *call) AcknowledgeInnerSkip(skip error) bool {
	return c.inner.skipped.Load() && c.Overrule(skip) == nil
}

func (c *call) warnOfInnerSkip() {
	if c.plugin.warnings.First("inner skip") {
		logline.Warnf(WithoutScope(c.ctx), c.db.Logger, "idempotency: the handler of %v returned ErrSkip after an inner call did, "+
			"so the whole delivery is acknowledged, including any events that the handler has not reached; "+
			"to skip one event, continue with the next when its call returns ErrSkip", c.scope.Key.Key)
	}
}

// unskippedError is an error that no longer matches ErrSkip, but still matches everything else.
type unskippedError struct {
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
