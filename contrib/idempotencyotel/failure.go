package idempotencyotel

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"unicode"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// This file describes an error for a span. It never uses the error's own text, which may quote a payload.

const (
	// other is OpenTelemetry's conventional value for anything outside a bounded set.
	other = "_OTHER"

	// maxReasonLength is in characters, and matches the failures table.
	maxReasonLength = 200

	libraryPath = "github.com/gorm-idempotency/idempotency"
)

// knownError is a sentinel error with its value of error.type. Its text is constant, and therefore safe.
type knownError struct {
	err  error
	name string
}

// knownErrors is in order of precedence, because an error may match several.
var knownErrors = []knownError{
	{err: idempotency.ErrOutcomeUnknown, name: "outcome_unknown"},
	{err: idempotency.ErrHandlerTimeout, name: "handler_timeout"},
	{err: idempotency.ErrInFlight, name: "in_flight"},
	{err: idempotency.ErrDigestMismatch, name: "mismatch"},
	{err: idempotency.ErrInvalidKey, name: "invalid_key"},
	{err: idempotency.ErrResponseTooLarge, name: "response_too_large"},
	{err: idempotency.ErrInvalidResponse, name: "invalid_response"},
	{err: idempotency.ErrAlreadyResponded, name: "already_responded"},
	{err: idempotency.ErrRefused, name: "statement_refused"},
	{err: idempotency.ErrReentrant, name: "reentrant"},
	{err: idempotency.ErrSchema, name: "schema"},
	{err: idempotency.ErrUnsupported, name: "unsupported"},
	{err: context.Canceled, name: "canceled"},
	{err: context.DeadlineExceeded, name: "deadline_exceeded"},
	{err: gorm.ErrRecordNotFound, name: "not_found"},
	{err: sql.ErrNoRows, name: "not_found"},
	{err: gorm.ErrDuplicatedKey, name: "duplicated_key"},
	{err: gorm.ErrForeignKeyViolated, name: "foreign_key_violated"},
	{err: verdict.ErrAbandoned, name: "panic"},
}

// isFailure reports whether the error of a call makes its span fail. The error of a batch wraps ErrSkip or ErrPostponed
// only if no event has another one.
func isFailure(err error) bool {
	if errors.Is(err, idempotency.ErrOutcomeUnknown) {
		return true
	}
	return err != nil && !errors.Is(err, idempotency.ErrSkip) && !errors.Is(err, idempotency.ErrPostponed)
}

// errorType returns the value of error.type: a name for a known error, or else the Go type of the cause.
func errorType(err error) string {
	if known, found := findKnown(err); found {
		return known.name
	}
	if cause := findInTree(err, hasInformativeType); cause != nil {
		return fmt.Sprintf("%T", cause)
	}
	if errors.Is(err, idempotency.ErrPermanent) {
		return "permanent"
	}
	return other
}

// errorDescription returns the description of the span's status, or "" if no text is known to be safe.
func errorDescription(err error) string {
	var explained interface{ Reason() string }
	if errors.As(err, &explained) {
		return fmt.Sprintf("%.*s", maxReasonLength, printable(explained.Reason()))
	}
	if known, found := findKnown(err); found {
		return known.err.Error()
	}
	var fromServer interface{ SQLState() string }
	if errors.As(err, &fromServer) {
		return fmt.Sprintf("SQLSTATE %.5s", fromServer.SQLState())
	}
	return ""
}

// printable returns text as one line that is safe in a terminal. Line breaks, escape characters and direction overrides
// become spaces, and invalid UTF-8 is removed.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.In(r, unicode.Cc, unicode.Zl, unicode.Zp, unicode.Bidi_Control) {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(text, ""))
}

func findKnown(err error) (knownError, bool) {
	for _, known := range knownErrors {
		if errors.Is(err, known.err) {
			return known, true
		}
	}
	return knownError{}, false
}

// hasInformativeType reports whether the type of err is more than plain text or a wrapper.
func hasInformativeType(err error) bool {
	switch path := packageOf(err); path {
	case "errors", "fmt", "github.com/pkg/errors", libraryPath, libraryPath + "/webhook", libraryPath + "/inbox":
		return false
	default:
		return !strings.HasPrefix(path, libraryPath+"/internal/")
	}
}

// packageOf returns the import path of the package that defines the type of err.
func packageOf(err error) string {
	t := reflect.TypeOf(err)
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.PkgPath()
}

// findInTree returns the first error in the tree of err that matches, in the order of [errors.Is], or nil.
func findInTree(err error, matches func(error) bool) error {
	if err == nil || matches(err) {
		return err
	}
	joined, isJoined := err.(interface{ Unwrap() []error })
	if !isJoined {
		return findInTree(errors.Unwrap(err), matches)
	}
	for _, branch := range joined.Unwrap() {
		if found := findInTree(branch, matches); found != nil {
			return found
		}
	}
	return nil
}
