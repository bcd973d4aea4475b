package sqlite

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// resultCode is one of SQLite's primary result codes, which is the low byte of an extended one.
type resultCode uint8

const (
	codeBusy      resultCode = 5
	codeLocked    resultCode = 6
	codeNoMemory  resultCode = 7
	codeReadOnly  resultCode = 8
	codeInterrupt resultCode = 9
	codeFull      resultCode = 13
)

// IsFromServer implements store.ErrorClassifier. It is true unless the statement was cancelled, because there is no
// connection that could break. It accepts errors of any type, so it does not distinguish the driver's errors from the
// application's.
func (Dialect) IsFromServer(err error) bool {
	cancelled := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) || hasCode(err, codeInterrupt)
	return err != nil && !cancelled
}

// IsTxAborted implements store.ErrorClassifier. SQLite has no aborted state.
func (Dialect) IsTxAborted(error) bool { return false }

// IsTransient implements store.ErrorClassifier.
func (d Dialect) IsTransient(err error) bool { return d.IsLockTimeout(err) }

// IsUnavailable implements store.Dialect.
func (d Dialect) IsUnavailable(err error) bool {
	return store.IsConnectionFailure(err) || d.IsLockTimeout(err) || hasCode(err, codeReadOnly, codeFull)
}

// IsLockTimeout implements store.ErrorClassifier.
func (Dialect) IsLockTimeout(err error) bool { return hasCode(err, codeBusy, codeLocked) }

// IsInterrupted implements store.ErrorClassifier.
func (Dialect) IsInterrupted(err error) bool {
	return hasCode(err, codeInterrupt, codeFull, codeNoMemory)
}

// IsViolation implements store.Dialect. All constraints share a primary result code with a trigger's RAISE, and each driver exposes
// the extended code differently, so it reads the beginning of SQLite's message.
func (Dialect) IsViolation(err error) bool {
	return errtree.Any(err, func(err error) bool {
		return codeOf(err) == codeConstraint && !invalidValueMessage.MatchString(err.Error())
	})
}

var invalidValueMessage = messagePattern(`(?:NOT NULL constraint failed|cannot store \w+ value in)`)

// The functions from here to recognize read an error's text, so they are only for errors of the library's own
// statements: any other text may quote a payload.

// IsLocked reports whether a statement was blocked by another connection's lock, which always covers a whole table or
// database.
func IsLocked(err error) bool { return Dialect{}.IsLockTimeout(recognize(err)) }

func isReadOnly(err error) bool { return hasCode(recognize(err), codeReadOnly) }

func isDuplicate(err error) bool { return containsText(err, "UNIQUE constraint failed") }

// isRejectedCommit reports whether SQLite has declined a commit, which then had no effect.
func isRejectedCommit(err error) bool { return IsLocked(err) || containsText(err, "constraint failed") }

// isMissingObject needs the text because these errors have no result code of their own.
func isMissingObject(err error) bool {
	return containsText(err, "no such table", "no such column", "has no column named")
}

// isContention reports whether an error is how SQLite reports that a key or the write lock is taken. That is not logged
// as an error.
func isContention(err error) bool { return IsLocked(err) || isDuplicate(err) }

// wrapError implements sqlbase.Table.WrapError.
func wrapError(operation string, err error) error {
	err = recognize(err)
	switch {
	case err == nil:
		return nil
	case IsLocked(err):
		return fmt.Errorf("idempotency: %s: %w; SQLite allows one writer at a time: "+
			"keep transactions short, raise busy_timeout, and add _txlock=immediate to the DSN", operation, err)
	case hasCode(err, codeReadOnly):
		return sqlbase.ReadOnlyError(operation, err)
	case containsText(err, "no such table"):
		return store.MissingTableError(operation, err)
	case isMissingObject(err):
		return store.OutdatedSchemaError(operation, err)
	}
	return fmt.Errorf("idempotency: %s: %w", operation, err)
}

// recognize makes the error of an unknown driver or a mock classifiable, by inferring its result code from its text.
func recognize(err error) error {
	switch {
	case errtree.Any(err, func(err error) bool { return codeOf(err) != 0 }):
		return err
	case containsText(err, "database is locked", "database table is locked", "database schema is locked"):
		return recognizedError{error: err, code: codeBusy}
	case containsText(err, "readonly database"):
		return recognizedError{error: err, code: codeReadOnly}
	case containsText(err, "database or disk is full"):
		return DiskFull(err)
	}
	return err
}

// DiskFull gives an error the result code of a full disk.
func DiskFull(err error) error { return recognizedError{error: err, code: codeFull} }

// recognizedError is an error whose code was inferred from its text.
type recognizedError struct {
	error

	code resultCode
}

func (e recognizedError) Unwrap() error { return e.error }

// containsText reports whether an error contains any of texts. It is only for errors of the library's own statements.
func containsText(err error, texts ...string) bool {
	return err != nil && slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(err.Error(), text) })
}

func hasCode(err error, codes ...resultCode) bool {
	return errtree.Any(err, func(err error) bool { return slices.Contains(codes, codeOf(err)) })
}

// driverPackage matches modernc.org/sqlite (which libtnb uses), mattn/go-sqlite3, ncruces/go-sqlite3,
// glebarez/go-sqlite and their forks. The path is needed because many unrelated errors have a Code too.
var driverPackage = regexp.MustCompile(`^modernc\.org/sqlite$|/go-sql(ite3?|cipher)(/v\d+)?$`)

// codeOf returns the result code of a driver's error, or 0. It does not unwrap. It uses reflection because the library
// imports no driver.
func codeOf(err any) resultCode {
	if recognized, ok := err.(recognizedError); ok {
		return recognized.code
	}
	value := reflect.Indirect(reflect.ValueOf(err))
	if !value.IsValid() || !driverPackage.MatchString(value.Type().PkgPath()) {
		return 0
	}
	if value.Kind() == reflect.Struct { // Otherwise the error is the code itself.
		value = codeMember(reflect.ValueOf(err))
	}
	switch {
	case value.CanInt():
		return resultCode(value.Int() & 0xff)
	case value.CanUint():
		return resultCode(value.Uint() & 0xff)
	}
	return 0
}

// codeMember returns the result of an error's method Code, or else its field Code.
func codeMember(err reflect.Value) reflect.Value {
	method := err.MethodByName("Code")
	isGetter := method.IsValid() && method.Type().NumIn() == 0 && method.Type().NumOut() == 1
	if isGetter {
		return method.Call(nil)[0]
	}
	return reflect.Indirect(err).FieldByName("Code")
}
