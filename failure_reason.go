package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// The texts of these errors cannot quote a payload, so they are safe to store.
var (
	libraryErrors = []error{
		ErrInvalidResponse,
		ErrResponseTooLarge,
		ErrAlreadyResponded,
		ErrRefused,
		ErrReentrant,
		ErrSchema,
		ErrOutcomeUnknown,
		delivery.ErrAbandoned,
		store.ErrClaimBlocked,
		store.ErrIgnoredFailure,
	}
	commonErrors = []error{
		gorm.ErrRecordNotFound,
		gorm.ErrDuplicatedKey,
		gorm.ErrForeignKeyViolated,
		gorm.ErrCheckConstraintViolated,
		sql.ErrNoRows,
		context.Canceled,
		context.DeadlineExceeded,
		store.ErrCannotCommit, // It is last, because its cause is more specific.
	}
)

// failureReason describes why a delivery failed, without any text that may quote a payload. It uses only the
// identifiers in a database error, and only known texts of other errors.
func failureReason(failureLog store.FailureLog, err error) string {
	if errors.Is(err, store.ErrHandlerTimeout) { // The handler's own error is only a consequence.
		return "the handler exceeded Config.HandlerTimeout"
	}
	var explained interface{ Reason() string }
	if errors.As(err, &explained) {
		storable := strings.ReplaceAll(strings.ToValidUTF8(explained.Reason(), ""), "\x00", "")
		return fmt.Sprintf("%.200s", storable)
	}
	if errors.Is(err, ErrDigestMismatch) {
		return store.MismatchReason
	}
	for _, known := range libraryErrors {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "idempotency: ")
		}
	}
	if reason := failureLog.Reason(err); reason != "" {
		return "database error: " + reason // The CLI matches this prefix.
	}
	for _, known := range commonErrors {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "idempotency: ")
		}
	}
	return describeErrorType(err) + " (message not stored; add a Reason() string method to the error to store one)"
}

// describeErrorType names the first type in err's chain that is not a mere wrapper.
func describeErrorType(err error) string {
	description := "handler error"
	errtree.Any(err, func(err error) bool {
		name := fmt.Sprintf("%T", err)
		isPlainText := strings.HasPrefix(name, "*errors.") || strings.HasPrefix(name, "*fmt.")
		if isPlainText || isMark(err) {
			return false
		}
		description = "error of type " + name
		return true
	})
	return description
}

// isMark reports whether err only classifies the error that it wraps.
func isMark(err error) bool {
	switch err.(type) { //nolint:errorlint // The caller does the unwrapping.
	case serviceError, permanentError, unrelatedError, overruledError:
		return true
	}
	return false
}
