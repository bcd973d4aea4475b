package postgres

import (
	"cmp"
	"errors"
	"reflect"
	"strings"
)

// Reason says which condition of the server's an error is, without what a payload may have put into the text, or "".
func (Dialect) Reason(err error) string {
	state := SQLState(err)
	if state == "" {
		return ""
	}
	return cmp.Or(conditionNames[state], "SQLSTATE "+state) + objectNames(err)
}

// conditionNames are the SQLSTATEs that handlers meet most.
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

// objectNames are the names that the database gives with an error. pgx and lib/pq have them in fields.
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
