package sqltext

// IsLockingRead reports whether query is a SELECT that locks rows.
func IsLockingRead(query string) bool {
	l := lexer{text: query}
	for previous := range l.statements() {
		if !previous.is("SELECT", "WITH") {
			return false
		}
		for t := l.next(); !t.endsStatement(); t = l.next() {
			forClause := previous.is("FOR") && t.is("UPDATE", "SHARE", "NO", "KEY")
			inShareMode := previous.is("IN") && t.is("SHARE")
			if forClause || inShareMode {
				return true
			}
			previous = t
		}
	}
	return false
}

// IsLockProbe reports whether query asks for a lock with NOWAIT, so that its author expects it to fail.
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
	length := l.pos
	afterSetOperator := false
	for t := l.next(); !t.endsStatement(); t = l.next() {
		if afterSetOperator && t.text == "(" { // MariaDB accepts no locking clause after an operand in parentheses.
			return query
		}
		isSetOperator := l.depth == 0 && t.is("UNION", "INTERSECT", "EXCEPT")
		afterSetOperator = isSetOperator || afterSetOperator && t.is("ALL", "DISTINCT")
		length = l.pos
	}
	if l.next().kind != tokenEOF || l.malformed {
		return query
	}
	return query[:length] + " LOCK IN SHARE MODE" + query[length:]
}
