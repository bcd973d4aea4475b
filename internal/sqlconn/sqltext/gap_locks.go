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

// IsInsert reports whether query begins with INSERT or REPLACE.
func IsInsert(query string) bool {
	l := MySQL.lexer(query)
	return l.next().is("INSERT", "REPLACE")
}

// Search is the WHERE clause of a statement on one table.
type Search struct {
	// Table is the table's name as the statement has it, with any quotes and database.
	Table string

	// Fixed has the unquoted columns that the clause requires to equal a parameter or a literal.
	Fixed []string
}

// ParseSearch returns the search of a SELECT, UPDATE or DELETE. ok is false unless query is one such statement, with a WHERE
// clause, and without a join or a subquery. A SELECT must call no function, because an aggregate hides that it has found no row.
func ParseSearch(query string) (search Search, ok bool) {
	l := MySQL.lexer(query)
	verb := l.next()
	if !verb.is("SELECT", "UPDATE", "DELETE") || l.hasOtherQuery() {
		return Search{}, false
	}
	if verb.is("UPDATE") {
		l.skipModifiers(verb)
	} else if !l.find("FROM", "(").is("FROM") {
		return Search{}, false
	}
	search.Table = l.tableReference()
	if verb.is("UPDATE") && l.accept("SET") {
		l.find("WHERE")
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
	// These operators bind less tightly than AND, or use the same word.
	if len(split(condition, "OR", "XOR", "|", "BETWEEN", "CASE")) > 1 {
		return nil
	}
	for _, term := range split(condition, "AND") {
		if inner, isWrapped := withoutParens(term); isWrapped {
			columns = append(columns, fixedColumns(inner)...)
		} else {
			columns = append(columns, equalColumns(term)...)
		}
	}
	return columns
}

// equalColumns returns the columns of a term such as "wallets.id = ?" or "(a, b) IN ((?, ?))", and none for any other term.
func equalColumns(term []token) (columns []string) {
	sides := split(term, "=", "IN")
	if len(sides) != 2 {
		return nil
	}
	names := listItems(sides[0])
	values := listItems(sides[1])
	isComputed := func(value []token) bool { return len(value) != 1 || value[0].kind != tokenOther }
	if len(names) != len(values) || slices.ContainsFunc(values, isComputed) {
		return nil
	}
	for _, name := range names {
		for len(name) > 2 && name[0].isName() && name[1].text == "." {
			name = name[2:]
		}
		if len(name) != 1 || !name[0].isName() {
			return nil
		}
		columns = append(columns, name[0].unquoted())
	}
	return columns
}

// listItems returns the items of a list in any number of parentheses.
func listItems(list []token) [][]token {
	if inner, isWrapped := withoutParens(list); isWrapped {
		return listItems(inner)
	}
	return split(list, ",")
}

// split divides tokens at the separators that are in no parentheses.
func split(tokens []token, separators ...string) (parts [][]token) {
	start := 0
	depth := 0
	for i, t := range tokens {
		depth += t.depthChange()
		if depth == 0 && t.is(separators...) {
			parts = append(parts, tokens[start:i])
			start = i + 1
		}
	}
	return append(parts, tokens[start:])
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
