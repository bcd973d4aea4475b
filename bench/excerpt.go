package main

import "regexp"

// shownRows matches the rows that the documentation shows of a table. A table without an entry is shown whole. A pattern
// must match the cases in which the library does worst.
var shownRows = map[string]*regexp.Regexp{
	"response":            regexp.MustCompile(`, durable$|^SQLite in pure Go`), // The plot needs the durable rows.
	"no-response":         regexp.MustCompile(`^(PostgreSQL|MySQL|SQLite in pure Go), local$`),
	"batch":               regexp.MustCompile(`^(PostgreSQL|MariaDB|SQLite with cgo), local$`),
	"throughput":          regexp.MustCompile(`^(PostgreSQL|MySQL|MariaDB), quiet$|^PostgreSQL, retry storm$`),
	"round-trips":         regexp.MustCompile(`^(PostgreSQL|MySQL).*, (hand-written|library)$`),
	"entry-points":        regexp.MustCompile(`^PostgreSQL, local: .*(Do$|Transaction|Stripe|Standard|Fiber|inbox)|^MariaDB, local: .*(Transaction|inbox)`),
	"inbox-river":         riverRows,
	"inbox-river-network": riverRows,
}

var riverRows = regexp.MustCompile(`^handler × 1$|^(handler|instant call) × 100$`)

// excerpt returns the part of the table that the documentation shows.
func (t *table) excerpt() *table {
	pattern, ok := shownRows[t.Name]
	if !ok {
		return t
	}
	shown := &table{Name: t.Name, Title: t.Title, Columns: t.Columns}
	for _, r := range t.Rows {
		if pattern.MatchString(r.Name) {
			shown.add(r.Name, r.Values...)
		}
	}
	return shown
}
