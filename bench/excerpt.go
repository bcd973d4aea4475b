package main

import (
	"regexp"
	"slices"
)

// omitted matches the rows and columns that the documentation leaves out of a table, because they repeat others.
// It must not match a row in which the library does worst.
var omitted = map[string]*regexp.Regexp{
	"round-trips":             regexp.MustCompile(`MariaDB`),
	"earlier-id":              regexp.MustCompile(`MariaDB|Shopify|Slack`),
	"entry-points":            regexp.MustCompile(`^MySQL|^MariaDB.*(Do$|Value|goroutine|Handler|EventID|Key|gin|Echo|Fiber|gRPC|OpenTelemetry)`),
	"inbox":                   regexp.MustCompile(`local$`),
	"inbox-round-trips":       regexp.MustCompile(`MariaDB`),
	"inbox-drain-round-trips": regexp.MustCompile(`MariaDB|Add`),
}

// excerpt returns the part of the table that the documentation shows.
func (t *table) excerpt() *table {
	omit, ok := omitted[t.Name]
	if !ok {
		return t
	}
	shown := &table{Name: t.Name, Title: t.Title, Columns: slices.DeleteFunc(slices.Clone(t.Columns), omit.MatchString)}
	for _, r := range t.Rows {
		if omit.MatchString(r.Name) {
			continue
		}
		var values []spread
		for i, column := range t.Columns {
			if !omit.MatchString(column) {
				values = append(values, r.Values[i])
			}
		}
		shown.add(r.Name, values...)
	}
	return shown
}
