// Package sqltext classifies an application's SQL text: whether it reads, writes, or ends a transaction.
//
// It examines only the first words of each statement and a few reserved words after them, so it cannot tell whether a
// function writes. Malformed text (an unterminated quote, comment or parenthesis) is never a read. String literals are
// parsed as with standard_conforming_strings on, which is PostgreSQL's default. The text may contain placeholders that
// GORM has not replaced yet (? and @name).
//
// The package may import only the standard library.
package sqltext

import "strings"

// IsRead reports whether every statement in query only reads. EXPLAIN is a read unless it executes its statement. A
// SELECT that locks rows is not, because it can block like a write. A query without statements is a read.
func (s Syntax) IsRead(query string) bool {
	l := s.lexer(query)
	for first := range l.statements() {
		if !l.isRead(first) {
			return false
		}
	}
	return !l.malformed
}

// IsCopy reports whether query begins with COPY.
func IsCopy(query string) bool {
	l := lexer{text: query}
	return l.next().is("COPY")
}

// IsSavepoint reports whether query consists only of SAVEPOINT, RELEASE and ROLLBACK TO statements. Those do not read,
// write, or end a transaction.
func (s Syntax) IsSavepoint(query string) bool {
	l := s.lexer(query)
	found := false
	for first := range l.statements() {
		if !l.isSavepoint(first) {
			return false
		}
		found = true
		l.find() // The name may be malformed.
	}
	return found && !l.malformed
}

// HasSavepointAmongOthers reports whether query has several statements, of which one is a SAVEPOINT, RELEASE or ROLLBACK TO.
func (s Syntax) HasSavepointAmongOthers(query string) bool {
	if !strings.Contains(query, ";") {
		return false
	}
	l := s.lexer(query)
	statements := 0
	found := false
	for first := range l.statements() {
		statements++
		found = found || l.isSavepoint(first)
	}
	return found && statements > 1
}

// isSavepoint reports whether the statement that begins with first is a SAVEPOINT, RELEASE or ROLLBACK TO.
func (l *lexer) isSavepoint(first token) bool {
	return first.is("SAVEPOINT", "RELEASE") || (first.is("ROLLBACK") && l.isRollbackToSavepoint())
}

// The verbs that ParseSavepoint returns.
const (
	VerbSavepoint = "SAVEPOINT"
	VerbRelease   = "RELEASE"
	VerbRollback  = "ROLLBACK"
)

// ParseSavepoint returns the verb of a savepoint statement and the savepoint's name. ok is false unless query consists
// of exactly one such statement.
func (s Syntax) ParseSavepoint(query string) (verb, name string, ok bool) {
	l := s.lexer(query)
	verb = strings.ToUpper(l.next().text)
	switch verb {
	case VerbSavepoint:
		name = l.next().folded()
	case VerbRelease:
		name = l.savepointName()
	case VerbRollback:
		if !l.isRollbackToSavepoint() {
			return "", "", false
		}
		name = l.savepointName()
	default:
		return "", "", false
	}
	for l.next().kind == tokenSemicolon {
	}
	return verb, name, l.last.kind == tokenEOF && !l.malformed
}

// EndsTransaction returns the keyword of the first statement in query that begins or ends a transaction. ROLLBACK TO a
// savepoint does neither. The END of a function body (BEGIN ATOMIC) is a false positive, which is safer than missing a
// real one.
func EndsTransaction(query string) (keyword string, found bool) {
	l := lexer{text: query}
	for first := range l.statements() {
		switch {
		case first.is("PREPARE"):
			if l.next().is("TRANSACTION") { // PREPARE name AS only prepares a statement.
				return "PREPARE TRANSACTION", true
			}
		case first.is("ROLLBACK"):
			if !l.isRollbackToSavepoint() {
				return "ROLLBACK", true
			}
		case first.is("BEGIN", "START", "COMMIT", "END", "ABORT"):
			return strings.ToUpper(first.text), true
		}
	}
	return "", false
}

// WrittenTable returns the unquoted name of the first table that query writes to, for use in messages. It returns "" if
// the name is not evident.
func WrittenTable(query string) string {
	l := lexer{text: query}
	for first := range l.statements() {
		first = l.skipSetStatement(first)
		if first.is("WITH", "EXPLAIN") {
			first = l.find("INSERT", "UPDATE", "DELETE", "MERGE")
		}
		if first.is("INSERT", "REPLACE", "UPDATE", "DELETE", "MERGE", "TRUNCATE", "COPY") {
			l.skipModifiers(first)
			return l.tableName()
		}
	}
	return ""
}

// skipModifiers consumes the words that MySQL and SQLite allow after the verb of a write.
func (l *lexer) skipModifiers(verb token) {
	if l.accept("OR") {
		l.next() // This is a conflict resolution, such as ABORT.
	}
	var modifiers []string // After any other verb, such a word can be the table.
	switch {
	case verb.is("INSERT", "REPLACE"):
		modifiers = []string{"LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "IGNORE"}
	case verb.is("UPDATE"):
		modifiers = []string{"LOW_PRIORITY", "IGNORE"}
	case verb.is("DELETE"):
		modifiers = []string{"LOW_PRIORITY", "QUICK", "IGNORE"}
	}
	for l.accept(modifiers...) {
	}
	if ahead := *l; verb.is("DELETE") && !ahead.find("FROM").endsStatement() {
		*l = ahead // MySQL allows an alias before FROM.
	}
}

// WritesTo reports whether any part of query writes to a table, alters it or drops it. An empty schema matches any.
func (s Syntax) WritesTo(query, schema, table string) bool {
	l := s.lexer(query)
	for range l.statements() {
		for !l.last.endsStatement() {
			if !l.last.is("INSERT", "UPDATE", "DELETE", "MERGE", "TRUNCATE", "COPY", "ALTER", "DROP") {
				l.next()
				continue
			}
			if l.targetsInclude(schema, table) {
				return true
			}
		}
	}
	return false
}

// targetsInclude reads the tables after a writing keyword, and reports whether one of them matches. TRUNCATE and DROP
// accept a list. If none matches, l.last is the token after the list.
func (l *lexer) targetsInclude(schema, table string) bool {
	for {
		targetSchema, targetTable := l.qualifiedName()
		schemaMatches := schema == "" || targetSchema == schema
		if schemaMatches && targetTable == table {
			return true
		}
		if l.last.text != "," {
			return false
		}
	}
}

// qualifiedName reads a table's name, its optional schema, and the token after them.
func (l *lexer) qualifiedName() (schema, table string) {
	first := l.next()
	for first.is("INTO", "FROM", "TABLE", "ONLY", "IF", "EXISTS") {
		first = l.next()
	}
	if l.next().text != "." {
		return "", first.folded()
	}
	second := l.next()
	l.next()
	return first.folded(), second.folded()
}

// isRead reports whether the statement that begins with first only reads.
func (l *lexer) isRead(first token) bool {
	var writeKeywords []string
	switch {
	case first.is("SHOW"):
	case first.is("SELECT", "VALUES", "TABLE"):
		writeKeywords = []string{"INTO"} // SELECT INTO creates a table.
	case first.is("WITH"):
		writeKeywords = []string{"INTO", "INSERT", "UPDATE", "DELETE", "MERGE"}
	case first.is("EXPLAIN"), l.mysql && first.is("DESCRIBE", "DESC"):
		writeKeywords = []string{"ANALYZE", "ANALYSE", `"ANALYZE"`} // This option executes the statement. It may be quoted.
	default:
		return false
	}
	return l.hasNoLockOr(writeKeywords...)
}

// hasNoLockOr reports whether the rest of the statement has neither a locking clause nor one of keywords.
func (l *lexer) hasNoLockOr(keywords ...string) bool {
	var previous token
	for t := l.next(); !t.endsStatement(); t = l.next() {
		// The library's own lookups have their locking clauses in versioned comments, and need no savepoint.
		locksRows := startsLockingClause(previous, t) && !l.inVersionedComment
		if locksRows || t.is(keywords...) {
			return false
		}
		previous = t
	}
	return true
}

// find returns the first of keywords in the rest of the statement, or the token that ends the statement.
//
// It skips the UPDATE of FOR UPDATE and FOR NO KEY UPDATE, which write nothing. FOR is reserved, so it cannot be an
// identifier that precedes a real UPDATE.
func (l *lexer) find(keywords ...string) token {
	inLockingClause := false
	for {
		t := l.next()
		if t.endsStatement() {
			return t
		}
		isLockStrength := inLockingClause && t.is("UPDATE")
		if t.is(keywords...) && !isLockStrength {
			return t
		}
		continuesClause := inLockingClause && t.is("NO", "KEY")
		inLockingClause = t.is("FOR") || continuesClause
	}
}

// isRollbackToSavepoint reports whether the ROLLBACK that was just read is a ROLLBACK TO. It consumes the TO.
func (l *lexer) isRollbackToSavepoint() bool {
	t := l.next()
	if t.is("WORK", "TRANSACTION") {
		t = l.next()
	}
	return t.is("TO")
}

// savepointName reads the name after RELEASE or ROLLBACK TO, where the keyword SAVEPOINT is optional.
func (l *lexer) savepointName() string {
	t := l.next()
	if t.is("SAVEPOINT") {
		t = l.next()
	}
	return t.folded()
}

// tableName reads the unquoted, possibly qualified name of the table after a writing keyword.
func (l *lexer) tableName() string {
	t := l.next()
	for t.is("INTO", "FROM", "TABLE", "ONLY") {
		t = l.next()
	}
	var name strings.Builder
	for t.kind == tokenWord || t.kind == tokenQuotedIdent {
		name.WriteString(t.unquoted())
		if l.next().text != "." {
			break
		}
		name.WriteByte('.')
		t = l.next()
	}
	return name.String()
}
