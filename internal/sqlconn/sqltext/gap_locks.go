package sqltext

import "slices"

// The functions in this file are for MySQL. At REPEATABLE READ, its statements also lock the gaps between the rows that they
// search, which keeps other transactions from inserting there.

// HasLockingSelect reports whether query has a SELECT that locks what it reads at REPEATABLE READ: one with a locking clause,
// or one inside a write. It skips versioned comments, where the library's own locking clauses are.
func HasLockingSelect(query string) bool {
	l := MySQL.lexer(query)
	for first := range l.statements() {
		previous := l.skipSetStatement(first)
		isWrite := previous.is("INSERT", "REPLACE", "UPDATE", "DELETE")
		hasWith := previous.is("WITH")
		for t := l.next(); !t.endsStatement(); t = l.next() {
			selectInWrite := isWrite && t.is("SELECT")
			writeAfterWith := hasWith && t.is("UPDATE", "DELETE")
			locks := startsLockingClause(previous, t) || selectInWrite || writeAfterWith
			if locks && !l.inVersionedComment {
				return true
			}
			previous = t
		}
	}
	return false
}

// IsUpdateOrDelete reports whether query begins with one of those verbs.
func IsUpdateOrDelete(query string) bool {
	l := MySQL.lexer(query)
	return l.next().is("UPDATE", "DELETE")
}

// IsPlainInsert reports whether query is an INSERT that does not provide for a duplicate key.
func IsPlainInsert(query string) bool {
	l := MySQL.lexer(query)
	if !l.next().is("INSERT") || l.accept("IGNORE") {
		return false
	}
	return l.find("UPDATE").endsStatement() // This is the UPDATE of ON DUPLICATE KEY UPDATE.
}

// Search is the WHERE clause of a statement on one table.
type Search struct {
	// Table is the table's name as the statement has it, with any quotes and database.
	Table string

	// Fixed has the unquoted columns that the clause requires to equal a parameter or a literal.
	Fixed []string
}

// ParseSearch returns the search of a SELECT, UPDATE or DELETE. ok is false unless query is one such statement, with a WHERE
// clause, and without a join or a subquery.
func ParseSearch(query string) (search Search, ok bool) {
	l := MySQL.lexer(query)
	verb := l.next()
	if !verb.is("SELECT", "UPDATE", "DELETE") || l.hasOtherQuery() {
		return Search{}, false
	}
	if !verb.is("UPDATE") {
		l.findOutsideParens("FROM")
	}
	search.Table = l.tableReference()
	if verb.is("UPDATE") && l.accept("SET") {
		l.findOutsideParens("WHERE")
	} else {
		l.next()
	}
	if search.Table == "" || !l.last.is("WHERE") {
		return Search{}, false
	}
	var condition []token
	for t := l.next(); !t.endsStatement() && !t.is("GROUP", "ORDER", "LIMIT", "FOR", "LOCK"); t = l.next() {
		condition = append(condition, t)
	}
	search.Fixed = fixedColumns(condition)
	return search, true
}

// hasOtherQuery reports whether the rest of the text has a SELECT or another statement. It consumes nothing.
func (l *lexer) hasOtherQuery() bool {
	ahead := *l
	ahead.find("SELECT")
	return ahead.last.is("SELECT") || ahead.next().kind != tokenEOF || ahead.malformed
}

// findOutsideParens consumes the statement up to a keyword that is in no parentheses, or to its end.
func (l *lexer) findOutsideParens(keyword string) {
	for !l.find(keyword).endsStatement() && l.depth > 0 {
	}
}

// tableReference reads a table's name and its optional alias, and returns the name.
func (l *lexer) tableReference() string {
	if !l.next().isName() {
		return ""
	}
	name := l.last.text
	if l.accept(".") {
		name += "." + l.next().text
	}
	l.accept("AS")
	ahead := *l
	if alias := ahead.next(); alias.isName() && !alias.is("WHERE", "SET") {
		l.next()
	}
	return name
}

// fixedColumns returns the columns that a condition requires to equal one value.
func fixedColumns(condition []token) (columns []string) {
	for _, term := range splitAtAnd(condition) {
		if inner, isWrapped := withoutParens(term); isWrapped {
			columns = append(columns, fixedColumns(inner)...)
		} else if column, isEquality := equalityOf(term); isEquality {
			columns = append(columns, column)
		}
	}
	return columns
}

// splitAtAnd returns the terms of a condition that must all be true. It returns none if the condition has an operator that
// binds less tightly than AND, or that uses the same word.
func splitAtAnd(condition []token) (terms [][]token) {
	start := 0
	depth := 0
	for i, t := range condition {
		depth += t.depthChange()
		switch {
		case depth > 0:
		case t.is("OR", "XOR", "|", "BETWEEN", "CASE"):
			return nil
		case t.is("AND"):
			terms = append(terms, condition[start:i])
			start = i + 1
		}
	}
	return append(terms, condition[start:])
}

// withoutParens returns the content of a term that is in one pair of parentheses.
func withoutParens(term []token) (inner []token, isWrapped bool) {
	depth := 0
	closing := slices.IndexFunc(term, func(t token) bool {
		depth += t.depthChange()
		return depth == 0
	})
	if closing < 1 || closing != len(term)-1 {
		return nil, false
	}
	return term[1:closing], true
}

// equalityOf returns the column of a term such as "wallets.id = ?".
func equalityOf(term []token) (column string, ok bool) {
	for len(term) > 2 && term[0].isName() && term[1].text == "." {
		term = term[2:]
	}
	if len(term) != 3 || !term[0].isName() || term[1].text != "=" || term[2].kind != tokenOther {
		return "", false
	}
	return term[0].unquoted(), true
}

func (t token) isName() bool { return t.kind == tokenWord || t.kind == tokenQuotedIdent }

// depthChange returns what the token adds to the number of open parentheses.
func (t token) depthChange() int {
	switch t.text {
	case "(":
		return 1
	case ")":
		return -1
	}
	return 0
}
