package verdict

import (
	"fmt"
	"io"
	"reflect"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// Readable must be applied to an application's error where it enters the library, which then calls its methods without a guard.
// If err is or wraps a nil pointer, or an error whose methods panic, the result is an ordinary failure that wraps nothing. Otherwise
// it is err.
func Readable(err error) error {
	var reason string
	errtree.Any(err, func(err error) bool {
		if !isReadable(err) {
			reason = fmt.Sprintf("the error is or wraps a %T that is a nil pointer, or whose methods panic", err)
		}
		return reason != ""
	})
	if reason == "" {
		return err
	}
	return &unreadableError{original: err, reason: reason}
}

// Original reverses [Readable], for an error that is returned to the application.
func Original(err error) error {
	if unreadable, ok := err.(*unreadableError); ok { //nolint:errorlint // A wrapper must stay.
		return unreadable.original
	}
	return err
}

func isReadable(err error) (readable bool) {
	if value := reflect.ValueOf(err); value.Kind() == reflect.Pointer && value.IsNil() {
		return false
	}
	defer func() { _ = recover() }()
	_ = err.Error()
	_ = errtree.Wrapped(err)
	if matcher, ok := err.(interface{ Is(target error) bool }); ok {
		matcher.Is(io.EOF)
	}
	if converter, ok := err.(interface{ As(target any) bool }); ok {
		converter.As(new(*unreadableError))
	}
	if explained, ok := err.(interface{ Reason() string }); ok {
		explained.Reason()
	}
	if coded, ok := err.(interface{ SQLState() string }); ok {
		coded.SQLState()
	}
	return true
}

type unreadableError struct {
	original error
	reason   string
}

// Error relies on package fmt, which recovers from the panic of a method.
func (e *unreadableError) Error() string { return fmt.Sprintf("%v: %s", e.original, e.reason) }

// Reason is for the failures table and for spans, so it quotes no payload.
func (e *unreadableError) Reason() string { return e.reason }

// Is matches only the original itself. An ErrSkip in it may be joined with a failure.
func (e *unreadableError) Is(target error) bool {
	return reflect.ValueOf(target).Comparable() && target == e.original
}
