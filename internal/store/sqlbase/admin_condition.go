package sqlbase

import (
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// unindexedSource is the source, as an expression that no index can serve. It makes a query use the index on a time
// column. Otherwise the planner might read a whole source through the primary key.
const unindexedSource = "substr(source, 1)"

// anyRow matches every row.
var anyRow = Condition{SQL: "TRUE"}

// holds returns a condition that compares an expression with a value, as in holds("event_id >=", id).
func holds(expressionAndOperator string, value any) Condition {
	return Condition{SQL: expressionAndOperator + " ?", args: []any{value}}
}

// isAmong matches the rows whose column equals one of the values. values must not be empty.
func isAmong(column string, values []string) Condition {
	among := Condition{SQL: column + " IN (?" + strings.Repeat(", ?", len(values)-1) + ")"}
	for _, value := range values {
		among.args = append(among.args, value)
	}
	return among
}

// eventIDContains compares bytes. Unlike LIKE, it has no wildcards and does not ignore case on SQLite.
func eventIDContains(part string) Condition {
	if part == "" {
		return anyRow
	}
	return Condition{SQL: "instr(event_id, ?) > 0", args: []any{part}}
}

// hasComponent is the condition for filter.Component.
func (a Admin) hasComponent(filter store.Filter) Condition {
	if filter.Component == "" {
		return anyRow
	}
	padded := a.Syntax.Concat("' '", `replace(event_id, '"', ' ')`, "' '")
	return Condition{SQL: "instr(" + padded + ", ?) > 0", args: []any{filter.PaddedComponent()}}
}

// eventIDStartsWith selects a range of the primary key.
func eventIDStartsWith(prefix string) Condition {
	if prefix == "" {
		return anyRow
	}
	return holds("event_id >=", prefix).and(holds("event_id <=", prefix+string(utf8.MaxRune)))
}

// unindexedSourceIs matches every row if source is empty.
func unindexedSourceIs(source string) Condition {
	if source == "" {
		return anyRow
	}
	return holds(unindexedSource+" =", source)
}

// since matches every row if the time is zero.
func since(column string, earliest time.Time) Condition {
	if earliest.IsZero() {
		return anyRow
	}
	return holds(column+" >=", formatTime(earliest))
}

// afterCursor matches the rows that follow a cursor, in the order of newestFirst.
func afterCursor(column string, cursor store.Cursor) Condition {
	at := formatTime(cursor.Time)
	switch {
	case cursor.IsZero():
		return anyRow
	case cursor.Key == store.Key{}:
		return holds(column+" <", at)
	}
	// The first comparison lets the planner use the index on the time column. It is exclusive, so that a lower bound
	// cannot narrow the range to one value: MySQL reads such a range in ascending order, even for ORDER BY ... DESC.
	upToCursor := holds(column+" <", formatTime(cursor.Time.Add(time.Microsecond)))
	follows := Condition{SQL: "(" + column + ", source, event_id) < (?, ?, ?)", args: []any{at, cursor.Key.Source, cursor.Key.EventID}}
	return upToCursor.and(follows)
}

func newestFirst(column string) string {
	return " ORDER BY " + column + " DESC, source DESC, event_id DESC"
}
