package gormtest

import (
	"database/sql/driver"
	"reflect"
	"regexp"

	"github.com/DATA-DOG/go-sqlmock"
)

// exec expects a statement that succeeds and changes no rows.
func (e Expectations) exec(statement string) *sqlmock.ExpectedExec {
	return e.mock.ExpectExec(e.pattern(statement)).WillReturnResult(sqlmock.NewResult(0, 0))
}

func (e Expectations) query(statement string) *sqlmock.ExpectedQuery {
	return e.mock.ExpectQuery(e.pattern(statement))
}

// pattern returns a statement in the form that the mock's matcher needs: verbatim, or as an exact regular expression.
func (e Expectations) pattern(statement string) string {
	if usesRegexp(e.mock) {
		return "^" + regexp.QuoteMeta(statement) + "$"
	}
	return statement
}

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
