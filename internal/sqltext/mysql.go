package sqltext

import "strings"

// MayCommit finds the first statement in query by which MySQL or MariaDB may end a transaction, and returns its
// keyword. Dozens of statements commit without saying so, and a procedure can. So each counts that is not known to be
// harmless.
func MayCommit(query string) (keyword string, ok bool) {
	l := lexer{text: query, mysql: true}
	for first := range l.statements() {
		switch {
		case first.is("SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "VALUES", "TABLE", "DO"):
		case first.is("SHOW", "EXPLAIN", "DESCRIBE", "DESC", "SIGNAL", "SAVEPOINT", "RELEASE"):
		case first.is("ROLLBACK") && l.rollsBackTo():
		case first.is("CREATE", "DROP") && l.next().is("TEMPORARY"):
		case first.is("LOAD") && l.next().is("DATA"):
		case first.is("SET") && !l.next().is("AUTOCOMMIT", "PASSWORD", "DEFAULT", "STATEMENT") && !l.last.ends() && l.find("AUTOCOMMIT").ends():
		default:
			return strings.ToUpper(first.text[:min(len(first.text), 20)]), true
		}
	}
	return "", false
}

// skipMySQLComment moves behind a comment, or into one whose text the server runs.
func (l *lexer) skipMySQLComment() bool {
	switch rest := l.text[l.pos:]; {
	case strings.HasPrefix(rest, "#"), strings.HasPrefix(rest, "--") && l.peek(2) <= ' ':
		l.skipWhile(func(c byte) bool { return c != '\n' })
	case strings.HasPrefix(rest, "/*!"), strings.HasPrefix(rest, "/*M!"):
		l.pos += strings.IndexByte(rest, '!') + 1
		l.skipWhile(isDigit)
	case strings.HasPrefix(rest, "/*"):
		_, behind, _ := strings.Cut(rest[2:], "*/")
		l.pos = len(l.text) - len(behind)
	default:
		return false
	}
	return true
}
