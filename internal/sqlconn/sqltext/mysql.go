package sqltext

import "strings"

// MayCommit finds the first statement in query by which MySQL or MariaDB may end a transaction, and returns its
// keyword. Dozens of statements commit without saying so, and a procedure can. So each counts that is not known to be
// harmless.
func MayCommit(query string) (keyword string, ok bool) {
	l := MySQL.lexer(query)
	for first := range l.statements() {
		if !l.keepsTransaction(first) {
			return strings.ToUpper(first.text[:min(len(first.text), 20)]), true
		}
	}
	return "", false
}

// keepsTransaction reports whether the statement that begins with first is known to leave the transaction open.
func (l *lexer) keepsTransaction(first token) bool {
	for first.is("SET") && l.accept("STATEMENT") { // MariaDB's SET STATEMENT variable = value FOR statement
		if l.find("FOR").endsStatement() {
			return false
		}
		for l.accept("(") {
		}
		first = l.next()
	}
	switch {
	case first.is("SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "VALUES", "TABLE", "DO"):
		return true
	case first.is("SHOW", "EXPLAIN", "DESCRIBE", "DESC", "SIGNAL", "SAVEPOINT", "RELEASE"):
		return true
	case first.is("ROLLBACK"):
		return l.isRollbackToSavepoint()
	case first.is("CREATE"):
		l.accept("OR")
		l.accept("REPLACE")
		return l.accept("TEMPORARY")
	case first.is("DROP"):
		return l.accept("TEMPORARY")
	case first.is("LOAD"):
		return l.accept("DATA")
	case first.is("SET"):
		return !l.accept("PASSWORD", "DEFAULT") && !l.assignsAutocommit()
	}
	return false
}

// assignsAutocommit reports whether the rest of a SET statement assigns the system variable autocommit.
func (l *lexer) assignsAutocommit() bool {
	atSigns := 0
	for t := l.next(); !t.endsStatement(); t = l.next() {
		if t.text == "@" {
			atSigns++
			continue
		}
		userVariable := atSigns == 1
		atSigns = 0
		name := token{text: strings.Trim(t.text, "`'\"")}
		if name.is("AUTOCOMMIT") && !userVariable && l.accept("=", ":") {
			return true
		}
	}
	return false
}

// accept consumes the next token if it is one of keywords.
func (l *lexer) accept(keywords ...string) bool {
	ahead := *l
	if !ahead.next().is(keywords...) {
		return false
	}
	*l = ahead
	return true
}

// skipMySQLComment moves behind a comment, or into one whose text the server runs.
func (l *lexer) skipMySQLComment() bool {
	switch rest := l.text[l.pos:]; {
	case strings.HasPrefix(rest, "#"), strings.HasPrefix(rest, "--") && l.peek(2) <= ' ':
		l.skipWhile(func(c byte) bool { return c != '\n' })
	case strings.HasPrefix(rest, "/*!"), strings.HasPrefix(rest, "/*M!"):
		l.pos += strings.IndexByte(rest, '!') + 1
		l.skipWhile(isDigit)
		l.inVersionedComment = l.tracksVersioned
	case l.inVersionedComment && strings.HasPrefix(rest, "*/"):
		l.pos += len("*/")
		l.inVersionedComment = false
	case strings.HasPrefix(rest, "/*"):
		_, behind, _ := strings.Cut(rest[2:], "*/")
		l.pos = len(l.text) - len(behind)
	default:
		return false
	}
	return true
}
