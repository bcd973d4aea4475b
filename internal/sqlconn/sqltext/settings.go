package sqltext

import (
	"database/sql/driver"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Lifetime is how long the change of a setting lasts. A greater value lasts longer.
type Lifetime int

// The lifetimes of a change.
const (
	Unchanged Lifetime = iota
	ForTransaction
	ForSession // The connection's next user inherits the change.
)

// settingChange is a change of one of PostgreSQL's settings, with SET or set_config.
type settingChange struct {
	// name is in lower case. It is "" if it is neither a literal nor a parameter.
	name string
	// isLocal and isForSession are both false if the lifetime is computed.
	isLocal      bool
	isForSession bool
}

// SearchPathChange returns the longest lifetime of the changes that query makes to the search path. args are the values of
// $1, $2 and so on. A change lasts for the session unless it is evidently local.
func SearchPathChange(query string, args []any) Lifetime {
	return longestChange(settingChanges(query, args), "search_path")
}

// RoleAndPathChanges is [SearchPathChange], and also returns the same for the role.
func RoleAndPathChanges(query string, args []any) (role, searchPath Lifetime) {
	changes := settingChanges(query, args)
	return longestChange(changes, "role"), longestChange(changes, "search_path")
}

func longestChange(changes []settingChange, name string) Lifetime {
	longest := Unchanged
	for _, change := range changes {
		if change.name != name {
			continue
		}
		if !change.isLocal {
			return ForSession
		}
		longest = ForTransaction
	}
	return longest
}

// LocalSettings returns the names of the settings that query may change until the end of its transaction, and whose values can be
// restored. args are the values of $1, $2 and so on. A name is "" if it is neither a literal nor a parameter.
func LocalSettings(query string, args []any) (names []string) {
	for _, change := range settingChanges(query, args) {
		if !change.isForSession && !slices.Contains(irreversibleSettings, change.name) {
			names = append(names, change.name)
		}
	}
	return names
}

// irreversibleSettings cannot be read, or cannot be changed back after a transaction's first query.
var irreversibleSettings = []string{"seed", "transaction_deferrable", "transaction_isolation", "transaction_read_only"}

// OnlySetsOrReads reports whether each statement in query is a SET or a read.
func OnlySetsOrReads(query string) bool {
	l := lexer{text: query}
	for first := range l.statements() {
		if !first.is("SET") && !l.isRead(first) {
			return false
		}
	}
	return true
}

// LeavesData reports whether each statement in query reads, or only uses the session's settings, variables and cursors.
func (s Syntax) LeavesData(query string) bool {
	l := s.lexer(query)
	for first := range l.statements() {
		if !l.leavesData(l.skipSetStatement(first)) {
			return false
		}
	}
	return !l.malformed
}

func (l *lexer) leavesData(first token) bool {
	switch {
	case first.is("RESET", "FETCH", "MOVE", "CLOSE"):
		return !l.mysql
	case first.is("DECLARE"):
		return l.hasNoLockOr()
	case first.is("PRAGMA"):
		name := l.next().folded()
		describesSchema := strings.HasSuffix(name, "info") || strings.HasSuffix(name, "_list")
		readsValue := l.next().endsStatement() && name != "optimize" && name != "incremental_vacuum"
		return describesSchema || readsValue
	case first.is("SET") && !l.mysql:
		return true
	case l.mysql && first.is("SET", "SELECT"): // They can assign the result of a query to a variable.
		changesServer := first.is("SET") && l.accept("GLOBAL", "PERSIST", "PERSIST_ONLY", "PASSWORD", "DEFAULT")
		return !changesServer && l.hasNoLockOr("OUTFILE", "DUMPFILE")
	default:
		return l.isRead(first)
	}
}

// DeclaredCursors returns the names of the cursors that query declares.
func DeclaredCursors(query string) (names []string) {
	l := lexer{text: query}
	for first := range l.statements() {
		if first.is("DECLARE") {
			names = append(names, l.next().folded())
		}
	}
	return names
}

func settingChanges(query string, args []any) (changes []settingChange) {
	l := lexer{text: query}
	for first := range l.statements() {
		if first.is("SET") {
			changes = append(changes, l.changesInSet()...)
		} else {
			changes = append(changes, l.changesInCalls(args)...)
		}
	}
	return changes
}

// settingsOfKeyword has the forms of SET that do not begin with a setting's name.
var settingsOfKeyword = map[string][]string{
	"authorization":   {"role", "session_authorization"}, // SESSION AUTHORIZATION also resets the role.
	"characteristics": nil,
	"names":           {"client_encoding"},
	"schema":          {"search_path"},
	"time":            {"timezone"},
	"transaction":     nil,
	"xml":             {"xmloption"},
}

// changesInSet examines the rest of a SET statement.
func (l *lexer) changesInSet() (changes []settingChange) {
	isLocal := l.acceptScope("LOCAL")
	l.acceptScope("SESSION")
	parts := []string{l.next().unquoted()}
	for l.accept(".") {
		parts = append(parts, l.next().unquoted())
	}
	written := strings.ToLower(strings.Join(parts, "."))
	names, isKeyword := settingsOfKeyword[written]
	if !isKeyword {
		names = []string{written}
	}
	for _, name := range names {
		changes = append(changes, settingChange{name: name, isLocal: isLocal, isForSession: !isLocal})
	}
	return changes
}

// acceptScope is accept, except that it leaves the first part of a name such as session.tenant.
func (l *lexer) acceptScope(keyword string) bool {
	ahead := *l
	isScope := ahead.accept(keyword) && !ahead.accept(".")
	if isScope {
		*l = ahead
	}
	return isScope
}

// changesInCalls examines the calls of set_config in the rest of a statement.
func (l *lexer) changesInCalls(args []any) (changes []settingChange) {
	// openCall is a call whose last argument has not been reached. index is its place in changes.
	type openCall struct{ index, depth, commas int }
	var open []openCall

	for t := l.last; !t.endsStatement(); t = l.next() {
		if t.is("SET_CONFIG", `"SET_CONFIG"`) && l.accept("(") {
			open = append(open, openCall{index: len(changes), depth: l.depth})
			changes = append(changes, settingChange{name: strings.ToLower(l.peekConstant(args))})
			continue
		}
		if t.text != "," || len(open) == 0 || open[len(open)-1].depth != l.depth {
			continue
		}
		call := &open[len(open)-1]
		call.commas++
		if call.commas < 2 {
			continue
		}
		isLocal := strings.ToLower(l.peekConstant(args))
		changes[call.index].isLocal = slices.Contains([]string{"true", "t", "yes", "y", "on", "1"}, isLocal)
		changes[call.index].isForSession = slices.Contains([]string{"false", "f", "no", "n", "off", "0"}, isLocal)
		open = open[:len(open)-1]
	}
	return changes
}

// peekConstant returns the text of the next argument of a call, if that is a literal or a parameter with optional casts and
// parentheses. It returns "" for any other expression.
func (l *lexer) peekConstant(args []any) string {
	ahead := *l
	for ahead.accept("(", "CAST") {
	}
	value := ahead.readConstant(args)
	for {
		t := ahead.next()
		endsArgument := ahead.depth < l.depth || ahead.depth == l.depth && t.text == ","
		switch {
		case endsArgument:
			return value
		case t.is(")", ":", "AS", "TEXT", "VARCHAR", "NAME", "BOOL", "BOOLEAN"):
		default:
			return ""
		}
	}
}

// readConstant reads a literal or a parameter, and returns its text. It returns "" for any other token.
func (l *lexer) readConstant(args []any) string {
	t := l.next()
	switch {
	case t.is("TRUE", "FALSE"):
		return t.text
	case t.text == "$":
		number, err := strconv.Atoi(l.next().text)
		if err != nil || number < 1 || number > len(args) {
			return ""
		}
		return parameterText(args[number-1])
	case strings.HasPrefix(t.text, "$"): // $tag$text$tag$
		tag, rest, _ := strings.Cut(t.text[1:], "$")
		return strings.TrimSuffix(rest, "$"+tag+"$")
	default: // 'text' or E'text'
		_, rest, _ := strings.Cut(t.text, "'")
		return strings.ReplaceAll(strings.TrimSuffix(rest, "'"), "''", "'")
	}
}

// parameterText returns a parameter's value as text, or "" if database/sql cannot convert it.
func parameterText(arg any) string {
	value, err := driver.DefaultParameterConverter.ConvertValue(arg)
	if err != nil {
		return ""
	}
	if bytes, isBytes := value.([]byte); isBytes {
		return string(bytes)
	}
	return fmt.Sprint(value)
}
