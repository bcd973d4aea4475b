package sqltext

// IsLockingRead reports whether query is a SELECT that locks rows.
func IsLockingRead(query string) bool {
	l := lexer{text: query}
	for first := range l.statements() {
		if !first.is("SELECT", "WITH") {
			return false
		}
		if !l.hasNoLockOr() {
			return true
		}
	}
	return false
}

// TakesLock reports whether a statement of PostgreSQL locks rows, a table or an advisory lock, other than by writing.
func TakesLock(query string) bool {
	l := lexer{text: query}
	for first := range l.statements() {
		if first.is("LOCK") || !l.hasNoLockOr(advisoryLockFunctions...) {
			return true
		}
	}
	return false
}

var advisoryLockFunctions = append([]string{
	"PG_ADVISORY_XACT_LOCK", "PG_ADVISORY_XACT_LOCK_SHARED", "PG_TRY_ADVISORY_XACT_LOCK", "PG_TRY_ADVISORY_XACT_LOCK_SHARED",
}, sessionLockFunctions...)

// startsLockingClause reports whether two consecutive tokens belong to FOR UPDATE, one of its variants, or MySQL's LOCK
// IN SHARE MODE.
func startsLockingClause(previous, t token) bool {
	forClause := previous.is("FOR") && t.is("UPDATE", "SHARE", "NO", "KEY")
	inShareMode := previous.is("IN") && t.is("SHARE")
	return forClause || inShareMode
}

// IsLockProbe reports whether query requests a lock with NOWAIT, which means that the caller expects it may fail.
func IsLockProbe(query string) bool {
	l := lexer{text: query}
	return !l.find("NOWAIT").endsStatement()
}
