package gormtest

import (
	"database/sql/driver"
	"fmt"
	"reflect"
	"regexp"

	"github.com/DATA-DOG/go-sqlmock"
)

// exec expects a statement that succeeds and changes no rows.
func (e Expectations) exec(text string, args ...driver.Value) *sqlmock.ExpectedExec {
	expected := e.mock.ExpectExec(e.pattern(text)).WillReturnResult(sqlmock.NewResult(0, 0))
	if len(args) > 0 {
		expected.WithArgs(args...)
	}
	e.name(expected, text, args)
	return expected
}

func (e Expectations) query(text string, args ...driver.Value) *sqlmock.ExpectedQuery {
	expected := e.mock.ExpectQuery(e.pattern(text))
	if len(args) > 0 {
		expected.WithArgs(args...)
	}
	e.name(expected, text, args)
	return expected
}

// name sets what the failures of a Mock call an expectation.
func (e Expectations) name(expected fmt.Stringer, text string, args []driver.Value) {
	if e.mismatches != nil {
		e.mismatches.name(expected, describeSQL(e.table, text, args))
	}
}

// orStatement returns a copy whose expectations also match another text, if the mock uses regular expressions.
func (e Expectations) orStatement(alternative string) Expectations {
	e.alternatives += "|" + exactPattern(alternative)
	return e
}

// pattern returns a statement in the form that the mock's matcher needs: verbatim, or as an exact regular expression.
func (e Expectations) pattern(statement string) string {
	if usesRegexp(e.mock) {
		return exactPattern(statement) + e.alternatives
	}
	return statement
}

func exactPattern(statement string) string { return "^" + regexp.QuoteMeta(statement) + "$" }

// usesRegexp reports whether a mock has go-sqlmock's default matcher. That is assumed if its matcher is unknown.
func usesRegexp(mock sqlmock.Sqlmock) bool {
	field := fieldOf(reflect.ValueOf(unwrapMock(mock)), "queryMatcher")
	if !field.IsValid() {
		return true
	}
	matcher := field.Elem()
	return matcher.Kind() == reflect.Func && matcher.Pointer() == reflect.ValueOf(sqlmock.QueryMatcherRegexp).Pointer()
}

// lastFails reports whether the most recent expectation returns an error.
func (e Expectations) lastFails() bool {
	queue := fieldOf(reflect.ValueOf(unwrapMock(e.mock)), "expected")
	if queue.Kind() != reflect.Slice || queue.Len() == 0 {
		return false
	}
	err := fieldOf(queue.Index(queue.Len()-1), "err")
	return err.IsValid() && !err.IsZero()
}

// unwrapMock returns the mock that a test's own type embeds, or mock itself.
func unwrapMock(mock sqlmock.Sqlmock) sqlmock.Sqlmock {
	field := fieldOf(reflect.ValueOf(mock), "Sqlmock")
	if !field.IsValid() {
		return mock
	}
	if embedded, ok := reflect.TypeAssert[sqlmock.Sqlmock](field); ok {
		return unwrapMock(embedded)
	}
	return mock
}

// fieldOf reads a field that has no accessor. It returns the zero Value if there is no such field.
func fieldOf(value reflect.Value, name string) reflect.Value {
	for value.Kind() == reflect.Interface || value.Kind() == reflect.Pointer {
		value = value.Elem()
	}
	if value.Kind() != reflect.Struct {
		return reflect.Value{}
	}
	return value.FieldByName(name)
}

// nullable returns NULL for a nil slice.
func nullable(value []byte) driver.Value {
	if value == nil {
		return nil
	}
	return value
}
