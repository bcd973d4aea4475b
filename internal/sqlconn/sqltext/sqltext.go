// Package sqltext says what a text of SQL does that others wrote: whether it reads, writes, or ends a transaction.
//
// It looks no further than the first words of each statement and a few reserved words behind them; a function that
// writes looks like any other. A text that does not end properly (an open quote, comment or parenthesis) is never a
// read. String literals are read as with standard_conforming_strings on, PostgreSQL's default. Placeholders that GORM
// has yet to replace, ? and @name, may be there.
package sqltext

import "strings"

// IsRead reports whether every statement in query only reads. EXPLAIN counts if it does not run its statement, and
// SELECT does not if it locks rows: it can wait as a write does. A text without statements is a read: it changes
// nothing.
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
func IsCopy(query string) bool { return (&lexer{text: query}).next().is("COPY") }

// IsSavepoint reports whether query consists of SAVEPOINT, RELEASE and ROLLBACK TO alone: it neither reads nor writes,
// nor ends a transaction.
func (s Syntax) IsSavepoint(query string) bool {
	l := s.lexer(query)
	savepoint := false
	for first := range l.statements() {
		switch {
		case first.is("SAVEPOINT", "RELEASE"):
		case first.is("ROLLBACK") && l.isRollbackToSavepoint():
		default:
			return false
		}
		savepoint = true
	}
	return savepoint && !l.malformed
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
		name = l.savepointName(l.next())
	case VerbRollback:
		if !l.isRollbackToSavepoint() {
			return "", "", false
		}
		name = l.savepointName(l.next())
	default:
		return "", "", false
	}
	for l.next().kind == tokenSemicolon {
	}
	return verb, name, l.last.kind == tokenEOF && !l.malformed
}

// ChangesNothing reports whether query only reads, and calls no function that might do more.
func (s Syntax) ChangesNothing(query string) bool {
	if !s.IsRead(query) {
		return false
	}
	l := s.lexer(query)
	before := l.next()
	for t := before; t.kind != tokenEOF; t = l.next() {
		if t.text == "(" && (before.kind == tokenQuotedIdent || before.kind == tokenWord && !before.is(safeBeforeParen...)) {
			return false
		}
		before = t
	}
	return true
}

// safeBeforeParen are the words that stand in front of a parenthesis in most reads: keywords, and functions that change
// nothing.
var safeBeforeParen = []string{
	"ALL", "AND", "ANY", "ARRAY", "AS", "BETWEEN", "BY", "CASE", "DISTINCT", "ELSE", "EXCEPT", "EXISTS", "FILTER", "FROM", "HAVING", "ILIKE", "IN",
	"INTERSECT", "IS", "JOIN", "LATERAL", "LIKE", "LIMIT", "NOT", "OFFSET", "ON", "OR", "OVER", "SELECT", "SOME", "THEN", "UNION", "USING", "VALUES",
	"WHEN", "WHERE", "ABS", "AVG", "CAST", "COALESCE", "COUNT", "DATE_TRUNC", "EXTRACT", "LENGTH", "LOWER", "MAX", "MIN", "NOW", "NULLIF", "ROUND",
	"SUM", "UPPER",
}

// EndsTransaction finds the first statement in query that begins or ends a transaction, and returns its keyword.
// ROLLBACK TO a savepoint does neither. The END of a function body (BEGIN ATOMIC) is mistaken for one: better than the
// reverse.
func EndsTransaction(query string) (keyword string, ok bool) {
	l := lexer{text: query}
	for first := range l.statements() {
		switch {
		case first.is("PREPARE"):
			if l.next().is("TRANSACTION") { // PREPARE name AS is a prepared statement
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

// SetsSearchPath reports whether query sets the search path for longer than its transaction: the connection's next user
// would find other tables.
func SetsSearchPath(query string) bool {
	l := lexer{text: query}
	for first := range l.statements() {
		if !first.is("SET") {
			continue
		}
		t := l.next()
		if t.is("SESSION") {
			t = l.next()
		}
		if t.is("SEARCH_PATH", "SCHEMA") {
			return true
		}
	}
	return false
}

// WrittenTable is the name of the table that query writes to first, without quotes, for a message: "" if that cannot be
// told at a glance.
func WrittenTable(query string) string {
	l := lexer{text: query}
	for first := range l.statements() {
		if first.is("WITH", "EXPLAIN") {
			first = l.find("INSERT", "UPDATE", "DELETE", "MERGE")
		}
		if first.is("INSERT", "UPDATE", "DELETE", "MERGE", "TRUNCATE", "COPY") {
			return l.tableName()
		}
	}
	return ""
}

// WritesTo reports whether query writes to a table, or changes it, in whatever part. Without a schema the table may be
// in any.
func (s Syntax) WritesTo(query, schema, table string) bool {
	l := s.lexer(query)
	for t := range l.statements() {
		for !t.endsStatement() {
			if !t.is("INSERT", "UPDATE", "DELETE", "MERGE", "TRUNCATE", "COPY", "ALTER", "DROP") {
				t = l.next()
				continue
			}
			for list := true; list; list = t.text == "," { // TRUNCATE and DROP take several tables
				t = l.next()
				for t.is("INTO", "FROM", "TABLE", "ONLY", "IF", "EXISTS") {
					t = l.next()
				}
				in, name := "", t
				if t = l.next(); t.text == "." {
					in, name = name.folded(), l.next()
					t = l.next()
				}
				if name.folded() == table && (schema == "" || in == schema) {
					return true
				}
			}
		}
	}
	return false
}

// isRead reports whether the statement that first begins only reads.
func (l *lexer) isRead(first token) bool {
	var writing []string
	switch {
	case first.is("SHOW"):
	case first.is("SELECT", "VALUES", "TABLE"):
		writing = []string{"INTO"} // creates the table
	case first.is("WITH"):
		writing = []string{"INTO", "INSERT", "UPDATE", "DELETE", "MERGE"}
	case first.is("EXPLAIN"), l.mysql && first.is("DESCRIBE", "DESC"):
		writing = []string{"ANALYZE", "ANALYSE", `"ANALYZE"`} // runs it; an option may stand in quotes
	default:
		return false
	}
	var before token
	for t := l.next(); !t.endsStatement(); t = l.next() {
		locks := before.is("FOR") && t.is("UPDATE", "SHARE", "NO", "KEY") || before.is("IN") && t.is("SHARE")
		// The library's own lookups have their locking clauses in versioned comments, and need no savepoint.
		if t.is(writing...) || locks && !l.inVersionedComment {
			return false
		}
		before = t
	}
	return true
}

// find skips to the first of words in the rest of the statement. It passes over FOR UPDATE and FOR NO KEY UPDATE, which
// write to no table. FOR is reserved: it cannot be the name of something in front of an UPDATE that writes.
func (l *lexer) find(words ...string) token {
	locks := false
	for {
		t := l.next()
		if t.endsStatement() || t.is(words...) && (!locks || !t.is("UPDATE")) {
			return t
		}
		locks = t.is("FOR") || locks && t.is("NO", "KEY")
	}
}

// isRollbackToSavepoint reports whether the ROLLBACK just read goes back to a savepoint only.
func (l *lexer) isRollbackToSavepoint() bool {
	t := l.next()
	if t.is("WORK", "TRANSACTION") {
		t = l.next()
	}
	return t.is("TO")
}

// savepointName is the name behind RELEASE or ROLLBACK TO, where the word SAVEPOINT may be left out.
func (l *lexer) savepointName(t token) string {
	if t.is("SAVEPOINT") {
		t = l.next()
	}
	return t.folded()
}

// tableName reads a table's name behind the verb that writes to it.
func (l *lexer) tableName() string {
	t := l.next()
	for t.is("INTO", "FROM", "TABLE", "ONLY") {
		t = l.next()
	}
	var name strings.Builder
	for t.kind == tokenWord || t.kind == tokenQuotedIdent {
		name.WriteString(t.unquoted())
		if t = l.next(); t.text != "." {
			break
		}
		name.WriteByte('.')
		t = l.next()
	}
	return name.String()
}
