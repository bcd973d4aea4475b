// Package overrule keeps the consequence of a temporary failure from ending an event's retries. Code that takes every error for
// "not found" returns ErrSkip or Permanent after a timeout too.
//
// The package may import GORM, and the packages store, backends and sqltext.
package overrule

import (
	"errors"
	"fmt"
)

// The root package exports these errors, and documents them for users.
var (
	ErrSkip      = errors.New("idempotency: the handler skipped the event")
	ErrPermanent = errors.New("idempotency: the event cannot be processed")
)

// IsFinal reports whether err would end an event's retries.
func IsFinal(err error) bool { return errors.Is(err, ErrSkip) || errors.Is(err, ErrPermanent) }

// Because returns the retryable error that replaces a final one.
func Because(cause, final error) error {
	return fmt.Errorf("%w; the event should be retried, because this error may have been caused by: %w", Error{error: final}, cause)
}

// Error is an error that no longer matches ErrPermanent or ErrSkip. It has no Unwrap method, through which errors.Is would
// find them.
type Error struct{ error }

// Is reports whether the original error matches any other target.
func (e Error) Is(target error) bool {
	return target != ErrPermanent && target != ErrSkip && errors.Is(e.error, target)
}

// As calls errors.As on the original error.
func (e Error) As(target any) bool { return errors.As(e.error, target) }
