package main

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// table holds the results of one benchmark.
type table struct {
	Name    string
	Title   string
	Columns []string
	Rows    []row
}

type row struct {
	Name   string
	Values []spread // Values has one entry per column.
}

func (t *table) add(name string, values ...spread) {
	t.Rows = append(t.Rows, row{Name: name, Values: values})
}

// groupRows moves together the rows whose names are equal up to the first comma. The order is otherwise kept.
func (t *table) groupRows() {
	group := func(r row) string {
		name, _, _ := strings.Cut(r.Name, ",")
		return name
	}
	position := make(map[string]int)
	for i, r := range slices.Backward(t.Rows) {
		position[group(r)] = i
	}
	slices.SortStableFunc(t.Rows, func(a, b row) int { return position[group(a)] - position[group(b)] })
}

// String formats the table for a terminal or a Markdown document.
func (t *table) String() string {
	lines := [][]string{slices.Concat([]string{""}, t.Columns), slices.Repeat([]string{"---:"}, len(t.Columns)+1)}
	lines[1][0] = "---"
	for _, r := range t.Rows {
		line := []string{r.Name}
		for _, value := range r.Values {
			line = append(line, value.String())
		}
		lines = append(lines, line)
	}
	widths := make([]int, len(lines[0]))
	for _, line := range lines {
		for i, cell := range line {
			widths[i] = max(widths[i], utf8.RuneCountInString(cell))
		}
	}
	var text strings.Builder
	for _, line := range lines {
		for i, cell := range line {
			padding := strings.Repeat(" ", widths[i]-utf8.RuneCountInString(cell))
			if i == 0 {
				text.WriteString("| " + cell + padding + " |")
			} else {
				text.WriteString(" " + padding + cell + " |")
			}
		}
		text.WriteString("\n")
	}
	return text.String()
}

// String formats the median, and the quartiles if they differ.
func (s spread) String() string {
	if math.IsNaN(s.Median) {
		return "–"
	}
	if s.Low == s.High && s.Median == math.Trunc(s.Median) {
		return thousands(int(s.Median))
	}
	if number(s.Low) == number(s.High) {
		return number(s.Median)
	}
	return fmt.Sprintf("%s (%s–%s)", number(s.Median), number(s.Low), number(s.High))
}

// number formats n with three digits, or with its whole integer part if that is longer.
func number(n float64) string {
	switch {
	case n >= 100:
		return thousands(int(n + 0.5))
	case n >= 10:
		return strconv.FormatFloat(n, 'f', 1, 64)
	case n < 0.1:
		return strconv.FormatFloat(n, 'f', 3, 64)
	}
	return strconv.FormatFloat(n, 'f', 2, 64)
}

func thousands(n int) string {
	text := strconv.Itoa(n)
	for at := len(text) - 3; at > 0; at -= 3 {
		text = text[:at] + "," + text[at:]
	}
	return text
}

// lines formats the table for benchstat: a row is a benchmark, and a column is a unit.
func (t *table) lines() string {
	noSpaces := strings.NewReplacer(" ", "_", ",", "")
	var text strings.Builder
	for _, r := range t.Rows {
		text.WriteString("Benchmark_" + noSpaces.Replace(t.Name+"/"+r.Name) + " 1")
		for i, value := range r.Values {
			if !math.IsNaN(value.Median) {
				fmt.Fprintf(&text, " %g %s", value.Median, noSpaces.Replace(t.Columns[i]))
			}
		}
		text.WriteString("\n")
	}
	return text.String()
}
