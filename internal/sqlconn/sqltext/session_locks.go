package sqltext

import (
	"strconv"
	"strings"
)

// ChangesSession reports whether query has a statement whose effect on the connection survives a rollback. On PostgreSQL, that
// is not true of settings and temporary tables.
func (s Syntax) ChangesSession(query string) bool {
	mayLock := mentionsLock(query)
	l := s.lexer(query)
	for first := range l.statements() {
		first = l.skipSetStatement(first)
		switch {
		case first.is("PREPARE"), s == MySQL && first.is("SET", "CREATE", "USE"):
			return true
		case mayLock && !l.find(sessionLockFunctions...).endsStatement():
			return true
		}
	}
	return false
}

// mentionsLock reports whether query contains _LOCK or _UNLOCK in any case, as each function for session locks does.
func mentionsLock(query string) bool {
	for part := range strings.SplitSeq(query, "_") {
		for _, word := range []string{"LOCK", "UNLOCK"} {
			if len(part) >= len(word) && equalFoldASCII(part[:len(word)], word) {
				return true
			}
		}
	}
	return false
}

// sessionLockFunctions take locks that belong to a connection rather than to a transaction.
var sessionLockFunctions = []string{
	"GET_LOCK", "PG_ADVISORY_LOCK", "PG_ADVISORY_LOCK_SHARED", "PG_TRY_ADVISORY_LOCK", "PG_TRY_ADVISORY_LOCK_SHARED",
}

// sessionUnlockFunctions release those locks.
var sessionUnlockFunctions = []string{
	"RELEASE_LOCK", "RELEASE_ALL_LOCKS", "PG_ADVISORY_UNLOCK", "PG_ADVISORY_UNLOCK_SHARED", "PG_ADVISORY_UNLOCK_ALL",
}

// AllLocks is the name that [Syntax.SessionLocks] returns for a function that releases every lock, and so has no arguments.
const AllLocks = ""

// SessionLocks returns the names of the session locks that query tries to take, and of those that it releases. A name is the SQL
// that identifies the lock, with the values of args in place of its parameters.
func (s Syntax) SessionLocks(query string, args []any) (taken, released []string) {
	if !mentionsLock(query) {
		return nil, nil
	}
	l := s.lexer(query)
	questionMarks := 0
	var previous token
	for t := l.next(); t.kind != tokenEOF; t = l.next() {
		switch {
		case t.text == "?":
			questionMarks++
		case t.is("DO") && s != MySQL:
			takenInside, releasedInside := s.SessionLocks(l.peekCodeBlock(), nil)
			taken = append(taken, takenInside...)
			released = append(released, releasedInside...)
		case t.text == "(" && previous.is(sessionLockFunctions...):
			taken = append(taken, l.peekLockName(args, questionMarks))
		case t.text == "(" && previous.is(sessionUnlockFunctions...):
			released = append(released, l.peekLockName(args, questionMarks))
		}
		previous = t
	}
	return taken, released
}

// peekLockName returns the name in the call whose parenthesis has just been read. questionMarks counts the earlier parameters.
func (l *lexer) peekLockName(args []any, questionMarks int) string {
	ahead := *l
	var parts []string
	for t := ahead.next(); !t.endsStatement() && ahead.depth >= l.depth; t = ahead.next() {
		startsTimeout := l.mysql && t.text == "," && ahead.depth == l.depth
		if startsTimeout {
			break
		}
		parameter := 0
		switch t.text {
		case "?":
			questionMarks++
			parameter = questionMarks
		case "$":
			parameter, _ = strconv.Atoi(ahead.next().text)
		}
		part := strings.Trim(t.folded(), "'")
		if parameter >= 1 && parameter <= len(args) {
			part = parameterText(args[parameter-1])
		}
		parts = append(parts, strconv.Quote(part))
	}
	return strings.Join(parts, " ")
}

// ModifiesRows reports whether a statement of query evidently inserts, updates or deletes rows. A statement that is not a read
// need not: it may only take a lock.
func (s Syntax) ModifiesRows(query string) bool {
	l := s.lexer(query)
	for first := range l.statements() {
		if l.modifiesRows(l.skipSetStatement(first)) {
			return true
		}
	}
	return false
}

// modifyingVerbs begin a statement that modifies rows, or that runs others which may.
var modifyingVerbs = []string{"INSERT", "UPDATE", "DELETE", "MERGE", "TRUNCATE", "CALL", "EXECUTE"}

// modifiesRows is ModifiesRows for the statement that begins with first.
func (l *lexer) modifiesRows(first token) bool {
	switch {
	case first.is("WITH"):
		return !l.find("INSERT", "UPDATE", "DELETE", "MERGE").endsStatement()
	case first.is("COPY"):
		return l.next().text != "(" && l.find("FROM", "TO").is("FROM")
	case first.is("DO") && !l.mysql: // MySQL's DO only evaluates expressions.
		block := lexer{text: l.peekCodeBlock()}
		for block.find(modifyingVerbs...).kind == tokenSemicolon {
		}
		return block.last.kind != tokenEOF
	default:
		return first.is(modifyingVerbs...) || first.is("REPLACE") || (first.is("LOAD") && l.mysql)
	}
}

// peekCodeBlock returns the code of PostgreSQL's DO statement, whose keyword has just been read. It returns "" for the DO of
// ON CONFLICT.
func (l *lexer) peekCodeBlock() string {
	ahead := *l
	if ahead.accept("LANGUAGE") {
		ahead.next()
	}
	return ahead.readConstant(nil)
}

// CountsItsRows reports whether the number of rows that query affects or returns is the number that it has changed. That is not
// so for a CALL, a write inside WITH, or several statements.
func (s Syntax) CountsItsRows(query string) bool {
	l := s.lexer(query)
	statements := 0
	for first := range l.statements() {
		if !l.skipSetStatement(first).is("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE") {
			return false
		}
		statements++
	}
	return statements == 1
}
