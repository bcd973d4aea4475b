package main

import (
	"regexp"
	"slices"
)

// omitted matches the rows and columns that the documentation leaves out of a table, because they add little to the
// others. For example, round trips explain the latency on a network, and the two SQLite drivers perform similarly.
var omitted = map[string]*regexp.Regexp{
	"response":                regexp.MustCompile(`0\.5 ms$|(pipelined|pure Go), local$|library ÷ hand-written`),
	"no-response":             regexp.MustCompile(`0\.5 ms|durable|pure Go|hand-written ÷ bare`),
	"batch":                   regexp.MustCompile(`0\.5 ms|durable|pipelined|pure Go|hand-written ÷ bare`),
	"duplicates":              regexp.MustCompile(`0\.5 ms|pure Go`),
	"round-trips":             regexp.MustCompile(`MariaDB`),
	"earlier-id":              regexp.MustCompile(`MariaDB|Shopify|Slack`),
	"inbox":                   regexp.MustCompile(`local$`),
	"inbox-round-trips":       regexp.MustCompile(`MariaDB`),
	"inbox-drain-round-trips": regexp.MustCompile(`MariaDB|Add`),
	"inbox-latency":           regexp.MustCompile(`pure Go|in a handler`),
	"inbox-ordering":          regexp.MustCompile(`pure Go`),
	"inbox-sequence":          regexp.MustCompile(`pure Go`),
	"scale-size":              regexp.MustCompile(`, GB$`),
	"storage":                 regexp.MustCompile(`HOT`),
	"bystander":               regexp.MustCompile(`, ms$`),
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
