package sqltext

import "strconv"

// AssignedParameters returns the indexes of the parameters that an UPDATE assigns to a column unchanged, as in
// "SET balance = ?". The parameter of "SET balance = balance + ?" is not one of them.
func AssignedParameters(query string) []int {
	l := lexer{text: query}
	if !l.next().is("UPDATE") {
		return nil
	}
	var assigned []int
	var previous token
	inSetList := false
	questionMarks := 0
	for t := l.next(); !endsSetList(t); t = l.next() {
		index := -1
		switch {
		case t.is("SET"):
			inSetList = true
		case t.text == "?":
			index = questionMarks
			questionMarks++
		case t.text == "$":
			number, _ := strconv.Atoi(l.next().text)
			index = number - 1
		}
		startsValue := inSetList && l.depth == 0 && previous.text == "="
		if index >= 0 && startsValue && l.atEndOfAssignment() {
			assigned = append(assigned, index)
		}
		previous = t
	}
	return assigned
}

func endsSetList(t token) bool { return t.endsStatement() || t.is("WHERE", "FROM", "RETURNING") }

func (l *lexer) atEndOfAssignment() bool {
	ahead := *l
	next := ahead.next()
	return next.text == "," || endsSetList(next)
}
