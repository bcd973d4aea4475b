package sqlite

import (
	"cmp"
	"fmt"
	"regexp"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Reason implements store.FailureLog. It names the error condition and omits the message, which may quote a payload.
func (Dialect) Reason(err error) (reason string) {
	errtree.Any(err, func(err error) bool {
		code := codeOf(err)
		if code == 0 {
			return false
		}
		reason = cmp.Or(describeMessage(err.Error()), codeNames[code], fmt.Sprintf("result code %d", code))
		return true
	})
	return reason
}

// describeMessage returns the description of a known message, or "".
func describeMessage(text string) string {
	for _, condition := range errorConditions {
		if condition.Objects.MatchString(text) {
			return condition.Describe(text)
		}
	}
	return ""
}

// errorConditions has the errors that are most common in handlers. They are recognized by their messages, because
// several share a result code.
var errorConditions = []sqlbase.ErrorCondition{
	{Name: "unique violation", Objects: messagePattern(`UNIQUE constraint failed: (?:` + tableAndColumn + `|index '(?P<constraint>\w+)')?`)},
	{Name: "not-null violation", Objects: messagePattern(`NOT NULL constraint failed: (?:` + tableAndColumn + `)?`)},
	{Name: "check violation", Objects: messagePattern(`CHECK constraint failed: (?:(?P<constraint>\w+)` + endOfMessage + `)?`)},
	{Name: "foreign-key violation", Objects: messagePattern(`FOREIGN KEY constraint failed`)},
	{Name: "undefined table", Objects: messagePattern(`no such table: `)},
	{Name: "undefined column", Objects: messagePattern(`(?:no such column: |table \S+ has no column named )`)},
}

const (
	// tableAndColumn omits the column if the message lists several.
	tableAndColumn = `(?P<table>\w+)\.(?:(?P<column>\w+)` + endOfMessage + `)?`

	// endOfMessage allows for the result code that some drivers append.
	endOfMessage = `(?: \(\d+\))?$`
)

// messagePattern matches the text of a driver's error from the beginning of SQLite's message. A value that is quoted
// later in a message therefore cannot imitate another one.
func messagePattern(pattern string) *regexp.Regexp {
	return regexp.MustCompile(`^(?:sqlite3: )?(?:constraint failed: |SQL logic error: )?` + pattern)
}

// codeNames describes the other errors.
var codeNames = map[resultCode]string{
	codeBusy:       "database is locked",
	codeLocked:     "database is locked",
	codeReadOnly:   "database is read-only",
	codeInterrupt:  "query cancelled",
	codeFull:       "database or disk is full",
	codeConstraint: "constraint violation",
}

const codeConstraint resultCode = 19
