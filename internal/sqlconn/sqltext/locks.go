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

// WithShareLock adds MySQL's LOCK IN SHARE MODE to a single plain SELECT. It returns any other query unchanged.
func WithShareLock(query string) string {
	l := lexer{text: query, mysql: true}
	first := l.next()
	ahead := l
	if !first.is("SELECT", "WITH") || !ahead.isRead(first) {
		return query
	}
	insertAt := l.pos
	afterSetOperator := false
	for t := l.next(); !t.endsStatement(); t = l.next() {
		if afterSetOperator && t.text == "(" { // MariaDB accepts no locking clause after an operand in parentheses.
			return query
		}
		isSetOperator := l.depth == 0 && t.is("UNION", "INTERSECT", "EXCEPT")
		isSetQuantifier := afterSetOperator && t.is("ALL", "DISTINCT")
		afterSetOperator = isSetOperator || isSetQuantifier
		insertAt = l.pos
	}
	hasMoreStatements := l.next().kind != tokenEOF
	if hasMoreStatements || l.malformed {
		return query
	}
	return query[:insertAt] + " LOCK IN SHARE MODE" + query[insertAt:]
}
