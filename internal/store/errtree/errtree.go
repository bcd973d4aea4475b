// Package errtree searches an error and everything that it wraps. It may import only the standard library.
package errtree

import (
	"errors"
	"io"
	"net"
	"net/url"
	"reflect"
	"slices"
)

// Any reports whether match is true of err or of any error that it wraps. Unlike errors.As, it needs no type, and it
// does not stop at the first error of a type.
func Any(err error, match func(error) bool) bool {
	if err == nil {
		return false
	}
	if match(err) {
		return true
	}
	return slices.ContainsFunc(Wrapped(err), func(wrapped error) bool { return Any(wrapped, match) })
}

// Wrapped returns the errors that err wraps directly. Some of them may be nil.
func Wrapped(err error) []error {
	switch wrapper := err.(type) { //nolint:errorlint // This function does the unwrapping.
	case hidingError:
		return []error{wrapper.error, wrapper.hidden}
	case interface{ Unwrap() []error }:
		return wrapper.Unwrap()
	case interface{ WrappedErrors() []error }: // The Unwrap of hashicorp/go-multierror hides its elements.
		return wrapper.WrappedErrors()
	case interface{ Unwrap() error }:
		return []error{wrapper.Unwrap()}
	}
	return nil
}

// Hide returns an error that behaves as visible. [Any] and [Wrapped] also find hidden in it, but package errors does not.
func Hide(hidden, visible error) error { return hidingError{error: visible, hidden: hidden} }

// Unhide returns the first error that [Hide] has put into err, or err itself if there is none.
func Unhide(err error) error {
	if hiding, ok := errors.AsType[hidingError](err); ok {
		return hiding.hidden
	}
	return err
}

type hidingError struct {
	error

	hidden error
}

func (e hidingError) Unwrap() error { return e.error }

// HasSentinel reports whether err is or wraps the result of errors.New(text). It finds the errors that a package does
// not export, or that belong to a package which the library does not import.
func HasSentinel(err error, text string) bool {
	sentinelType := reflect.TypeOf(io.EOF)
	return Any(err, func(err error) bool { return reflect.TypeOf(err) == sentinelType && err.Error() == text })
}

// HasNetworkError reports whether a connection was lost or refused. It cannot tell which service the connection was to.
func HasNetworkError(err error) bool {
	var network *net.OpError
	return errors.As(err, &network) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, net.ErrClosed)
}

// HasBrokenStream reports whether a stream ended early, or an open connection failed for another reason than a deadline.
func HasBrokenStream(err error) bool {
	if network, ok := errors.AsType[*net.OpError](err); ok {
		return network.Op != "dial" && !network.Timeout()
	}
	return errors.Is(err, io.ErrUnexpectedEOF)
}

// HasDialError reports whether a connection could not be opened, other than for an HTTP request.
func HasDialError(err error) bool {
	var network *net.OpError
	var request *url.Error
	return errors.As(err, &network) && network.Op == "dial" && !errors.As(err, &request)
}
