package sqltext

import "strings"

// ChangesSession reports whether query has a statement whose effect on the connection survives a rollback. On PostgreSQL, that
// is not true of settings and temporary tables.
func (s Syntax) ChangesSession(query string) bool {
	mayLock := mentionsLock(query)
	mayHaveSeveral := strings.Contains(query, ";")
	l := s.lexer(query)
	for first := range l.statements() {
		first = l.skipSetStatement(first)
		switch {
		case first.is("PREPARE"), s == MySQL && first.is("SET", "CREATE", "USE"):
			return true
		case mayLock && !l.find(sessionLockFunctions...).endsStatement():
			return true
		case !mayHaveSeveral:
			return false // This saves reading the rest of an ordinary statement.
		}
	}
	return false
}

// mentionsLock reports whether query contains the part that all sessionLockFunctions share, in any case.
func mentionsLock(query string) bool {
	const word = "LOCK"
	for part := range strings.SplitSeq(query, "_") {
		if len(part) >= len(word) && equalFoldASCII(part[:len(word)], word) {
			return true
		}
	}
	return false
}

// sessionLockFunctions take locks that belong to a connection rather than to a transaction.
var sessionLockFunctions = []string{
	"GET_LOCK", "PG_ADVISORY_LOCK", "PG_ADVISORY_LOCK_SHARED", "PG_TRY_ADVISORY_LOCK", "PG_TRY_ADVISORY_LOCK_SHARED",
}

// sessionUnlockFunctions release those locks.
var sessionUnlockFunctions = []string{"RELEASE_LOCK", "RELEASE_ALL_LOCKS", "PG_ADVISORY_UNLOCK", "PG_ADVISORY_UNLOCK_ALL"}

// ReleasesSessionLock reports whether query is a SELECT, DO or SET statement that releases a session lock.
func (s Syntax) ReleasesSessionLock(query string) bool {
	l := s.lexer(query)
	if !l.next().is("SELECT", "DO", "SET") {
		return false
	}
	for !l.find(sessionUnlockFunctions...).endsStatement() {
		if l.next().text == "(" {
			return true
		}
	}
	return false
}

// ModifiesRows reports whether query evidently inserts, updates or deletes rows. A statement that is not a read need not:
// it may only take a lock.
func (s Syntax) ModifiesRows(query string) bool {
	l := s.lexer(query)
	first := l.next()
	if first.is("WITH") {
		first = l.find("INSERT", "UPDATE", "DELETE", "MERGE")
	}
	return first.is("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE", "CALL")
}

// CountsItsRows reports whether the number of rows that query affects or returns is the number that it has changed. That is not
// so for a CALL, a write inside WITH, or several statements.
func (s Syntax) CountsItsRows(query string) bool {
	l := s.lexer(query)
	statements := 0
	for first := range l.statements() {
		if !first.is("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE") {
			return false
		}
		statements++
	}
	return statements == 1
}
