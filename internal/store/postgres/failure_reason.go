package postgres

import (
	"cmp"
	"errors"
	"reflect"
	"strings"
)

// Reason implements store.FailureLog. It names the server's error condition and omits the message, which may quote a
// payload.
func (Dialect) Reason(err error) string {
	state := SQLState(err)
	if state == "" {
		return ""
	}
	return cmp.Or(conditionNames[state], "SQLSTATE "+state) + objectNames(err)
}

// conditionNames names the SQLSTATEs that are most common in handlers.
var conditionNames = map[string]string{
	"23502": "not-null violation",
	"23503": "foreign-key violation",
	"23505": "unique violation",
	"23514": "check violation",
	"40001": "serialization failure",
	"40P01": "deadlock",
	"42P01": "undefined table",
	"42703": "undefined column",
	"57014": "query cancelled",
}

// objectNames returns the names of the constraint, table and column that an error is about. pgx and lib/pq store them
// in struct fields, which are read by reflection because this package imports no driver.
func objectNames(err error) (names string) {
	var coded interface {
		error
		SQLState() string
	}
	if !errors.As(err, &coded) {
		return ""
	}
	fields := reflect.Indirect(reflect.ValueOf(coded))
	if fields.Kind() != reflect.Struct {
		return ""
	}
	for _, kind := range []string{"Constraint", "Table", "Column"} {
		for _, field := range []string{kind + "Name", kind} {
			name := fields.FieldByName(field)
			if name.Kind() == reflect.String && name.String() != "" {
				names += ", " + strings.ToLower(kind) + " " + name.String()
			}
		}
	}
	return names
}
