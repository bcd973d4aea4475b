package mysql

import (
	"fmt"
	"regexp"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Reason implements store.FailureLog. It names the server's error condition and omits the message, which may quote a
// payload.
func (Dialect) Reason(err error) (reason string) {
	errtree.Any(err, func(err error) bool {
		number := numberOf(err)
		if number == 0 {
			return false
		}
		reason = fmt.Sprintf("error %d", number)
		if condition, known := errorConditions[number]; known {
			reason = condition.Describe(err.Error())
		}
		return true
	})
	return reason
}

// errorConditions has the errors that are most common in handlers. A value can imitate any part of a message, so each
// pattern is anchored at an end of the message that the server writes.
var errorConditions = map[errorNumber]sqlbase.ErrorCondition{
	erDuplicateEntry: {
		Name:    "unique violation",
		Objects: regexp.MustCompile(`' for key '(?:(?P<table>\w+)\.)?(?P<constraint>\w+)'$`),
	},
	1048: {Name: "not-null violation", Objects: messagePattern(`Column '(?P<column>\w+)' cannot be null$`)},
	1364: {Name: "not-null violation", Objects: messagePattern(`Field '(?P<column>\w+)' doesn't have a default value$`)},
	1406: {Name: "value too long", Objects: messagePattern(`Data too long for column '(?P<column>\w+)' at row \d+$`)},
	1451: {Name: "foreign-key violation", Objects: foreignKeyMessage},
	1452: {Name: "foreign-key violation", Objects: foreignKeyMessage},
	3819: {Name: "check violation", Objects: messagePattern(`Check constraint '(?P<constraint>\w+)' is violated\.$`)},
	4025: { // This is MariaDB's number.
		Name:    "check violation",
		Objects: messagePattern("CONSTRAINT `(?P<constraint>[\\w.]+)` failed for `[^`]+`\\.`(?P<table>\\w+)`$"),
	},
	erRecordChanged:       {Name: "serialization failure"},
	erDeadlock:            {Name: "deadlock"},
	erLockWaitTimeout:     {Name: "lock wait timeout"},
	erNoSuchTable:         {Name: "undefined table"},
	erUnknownColumn:       {Name: "undefined column"},
	erQueryInterrupted:    {Name: "query cancelled"},
	erMariaDBQueryTimeout: {Name: "query cancelled"},
	erMySQLQueryTimeout:   {Name: "query cancelled"},
}

var foreignKeyMessage = messagePattern(
	"Cannot [a-z ]+: a foreign key constraint fails \\(`[^`]+`\\.`(?P<table>\\w+)`, CONSTRAINT `(?P<constraint>\\w+)`",
)

// messagePattern matches the text of a driver's error from the beginning of the server's message.
func messagePattern(pattern string) *regexp.Regexp {
	return regexp.MustCompile(`^Error \d+(?: \(\w{5}\))?: ` + pattern)
}
