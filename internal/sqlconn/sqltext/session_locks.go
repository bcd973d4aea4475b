package sqltext

// sessionUnlockFunctions release locks that belong to a connection rather than to a transaction.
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
