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

// SearchPathChange returns the longest lifetime of the changes that query makes to PostgreSQL's search path, with SET or
// set_config. args are the values of $1, $2 and so on.
//
// A call of set_config counts if the setting's name is a literal or a parameter. It lasts for the session unless its last
// argument is evidently true.
func SearchPathChange(query string, args []any) Lifetime {
	longest := Unchanged
	l := lexer{text: query}
	for first := range l.statements() {
		if first.is("SET") {
			longest = max(longest, l.searchPathInSet())
			continue
		}
		longest = max(longest, l.searchPathInCalls(args))
	}
	return longest
}

// searchPathInSet examines the rest of a SET statement.
func (l *lexer) searchPathInSet() Lifetime {
	lifetime := ForSession
	if l.accept("LOCAL") {
		lifetime = ForTransaction
	}
	l.accept("SESSION")
	if l.accept("SEARCH_PATH", `"SEARCH_PATH"`, "SCHEMA") {
		return lifetime
	}
	return Unchanged
}

// searchPathInCalls examines the calls of set_config in the rest of a statement.
func (l *lexer) searchPathInCalls(args []any) Lifetime {
	// openCall is a call for the search path whose last argument has not been reached.
	type openCall struct{ depth, commas int }
	var open []openCall

	longest := Unchanged
	for t := l.last; !t.endsStatement(); t = l.next() {
		if t.is("SET_CONFIG", `"SET_CONFIG"`) && l.accept("(") {
			if strings.EqualFold(l.peekConstant(args), "search_path") {
				open = append(open, openCall{depth: l.depth})
			}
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
		if !isTrue(l.peekConstant(args)) {
			return ForSession
		}
		longest = ForTransaction
		open = open[:len(open)-1]
	}
	if len(open) > 0 {
		return ForSession
	}
	return longest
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
	case t.is("TRUE"):
		return t.text
	case t.text == "$":
		number, err := strconv.Atoi(l.next().text)
		if err != nil || number < 1 || number > len(args) {
			return ""
		}
		return parameterText(args[number-1])
	case strings.HasPrefix(t.text, "$"): // $tag$text$tag$
		_, rest, _ := strings.Cut(t.text[1:], "$")
		text, _, _ := strings.Cut(rest, "$")
		return text
	default: // 'text' or E'text'
		_, rest, _ := strings.Cut(t.text, "'")
		return strings.TrimSuffix(rest, "'")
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

func isTrue(text string) bool {
	return slices.Contains([]string{"true", "t", "yes", "y", "on", "1"}, strings.ToLower(text))
}
