package sqlite

import (
	"context"
	"errors"
	"reflect"
	"regexp"
	"slices"
	"strings"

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

// IsFromServer is true of a statement's error unless the statement was cancelled: there is no connection that could break.
// It accepts errors of any type, so it does not tell the driver's errors from the application's.
func (Dialect) IsFromServer(err error) bool {
	cancelled := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) || hasCode(err, codeInterrupt)
	return err != nil && !cancelled
}

func (d Dialect) IsTransient(err error) bool { return d.IsLockTimeout(err) }

func (Dialect) IsLockTimeout(err error) bool { return hasCode(err, codeBusy, codeLocked) }

func (Dialect) IsInterrupted(err error) bool {
	return hasCode(err, codeInterrupt, codeFull, codeNoMemory)
}

func (d Dialect) Meaning(err error) sqlbase.Meaning {
	err = d.Recognize(err)
	switch {
	case d.IsLockTimeout(err):
		return sqlbase.Locked
	case hasCode(err, codeReadOnly):
		return sqlbase.ReadOnly
	case says(err, "UNIQUE constraint failed"):
		return sqlbase.DuplicateKey
	case says(err, "no such table", "no such column", "has no column named"): // These have no code of their own.
		return sqlbase.Missing
	}
	return 0
}

func (Dialect) Recognize(err error) error {
	switch {
	case errtree.Any(err, func(err error) bool { return codeOf(err) != 0 }):
		return err
	case says(err, "database is locked", "database table is locked", "database schema is locked"):
		return recognizedError{error: err, code: codeBusy}
	case says(err, "readonly database"):
		return recognizedError{error: err, code: codeReadOnly}
	case says(err, "database or disk is full"):
		return recognizedError{error: err, code: codeFull}
	}
	return err
}

// recognizedError is an error whose code was inferred from its text.
type recognizedError struct {
	error

	code resultCode
}

func (e recognizedError) Unwrap() error { return e.error }

// says reports whether an error contains any of texts. It is only for errors of the library's own statements.
func says(err error, texts ...string) bool {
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
